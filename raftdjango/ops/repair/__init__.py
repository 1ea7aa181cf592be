"""Operations that check or repair a member, or recover the whole cluster."""
