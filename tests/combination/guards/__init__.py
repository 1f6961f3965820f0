"""Operations that each check a few safe defaults."""
