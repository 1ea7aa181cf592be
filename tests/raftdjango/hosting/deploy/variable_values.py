"""Values that an environment file must be able to hold."""

from hypothesis import strategies as st

VALUES = st.text(
    st.sampled_from("\"'\\`$%#~=; \t\n") | st.characters(categories=["L", "N", "P", "S"])
)
