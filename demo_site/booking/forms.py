"""Forms for the booking site."""

from __future__ import annotations

from typing import Any
from uuid import UUID, uuid5

from django import forms
from django.contrib.auth.forms import UserCreationForm
from django.contrib.auth.models import User

from demo_site.booking.models import Pair
from demo_site.booking.seats import SEATS_PER_BOOKING_MAX
from raftdjango.transaction import atomic_retry


class SeatsForm(forms.Form):
    """A form for booking either specific seats or a given number of any available seats."""

    how = forms.ChoiceField(choices=[("picked", "picked"), ("any", "any")])
    seat = forms.TypedMultipleChoiceField(coerce=int, required=False)
    count = forms.IntegerField(min_value=1, max_value=SEATS_PER_BOOKING_MAX, required=False)
    page_key = forms.UUIDField(required=False)

    def __init__(self, *args: Any, seats: int, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        field = self.fields["seat"]
        assert isinstance(field, forms.TypedMultipleChoiceField)
        field.choices = [(seat, str(seat)) for seat in range(1, seats + 1)]

    def clean(self) -> dict[str, Any]:
        """Require a count or a list of seats, depending on `how`, and enforce the seat limit."""
        cleaned = super().clean() or {}
        chosen = cleaned.get("seat") or []
        if self.errors:
            return cleaned
        if cleaned["how"] == "any":
            if not cleaned.get("count"):
                raise forms.ValidationError("Choose how many seats you want to book.")
        elif not chosen:
            raise forms.ValidationError("Select at least one seat on the seating plan.")
        elif len(chosen) > SEATS_PER_BOOKING_MAX:
            raise forms.ValidationError(
                f"You can book at most {SEATS_PER_BOOKING_MAX} seats at a time."
            )
        return cleaned

    def order_key(self) -> UUID | None:
        """Return an idempotency key, which is the same for both requests of a double click.

        Each page gets a random `page_key` when it is rendered. The key also depends on the choice
        of seats, so that a different choice on the same page is a new order.
        """
        data = self.cleaned_data
        if data["page_key"] is None:
            return None
        return uuid5(data["page_key"], f"{data['how']} {data['seat']} {data['count']}")

    def first_error(self) -> str:
        """Return the first error message. Call this only if the form is invalid."""
        messages = [str(message) for errors in self.errors.values() for message in errors]
        return messages[0]


class SignUpForm(UserCreationForm):  # type: ignore[type-arg]
    """A form that creates an account, even if another request is creating the same one."""

    def create_user(self) -> User | None:
        """Return the new user, or None if the form has errors."""
        if not self.is_valid():
            return None
        # Hashing the password is slow, so do it before the transaction takes the write lock.
        user: User = self.save(commit=False)
        if not _save_if_name_is_free(user):
            self.add_error("username", user.unique_error_message(User, ["username"]))
            return None
        return user


@atomic_retry
def _save_if_name_is_free(user: User) -> bool:
    if User.objects.filter(username__iexact=user.username).exists():
        return False
    user.pk = None  # An attempt that was rolled back may have assigned a key.
    user.save()
    return True


class PairForm(forms.ModelForm):  # type: ignore[type-arg]
    """A form that sets the value of a key in the key-value store."""

    class Meta:
        model = Pair
        fields = ("key", "value")
        widgets = {"value": forms.TextInput}

    def validate_unique(self) -> None:
        """Skip the uniqueness check, because posting an existing key overwrites its value."""
