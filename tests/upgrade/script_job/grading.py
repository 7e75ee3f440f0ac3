"""A module that the user's script imports."""


def share(number, levels):
    return number % levels / levels
