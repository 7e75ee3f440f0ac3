"""Rewards of the tiny model's token ids, which a job and the reference trainer both compute."""

FIRST_DIGIT = 3


def graded(tokens):
    """The share of low digits. Leaves some responses unjudged."""
    if sum(tokens) % 11 == 0:
        return None
    return sum(FIRST_DIGIT <= t < FIRST_DIGIT + 5 for t in tokens) / (len(tokens) + 1)


def rare(tokens):
    """Mostly 0, so that many prompt groups have no gradient."""
    return float(tokens[0] == FIRST_DIGIT + 7 and len(tokens) > 2)


def graded_reward(prompt, response):
    return graded(list(response.token_ids))


def rare_reward(prompt, response):
    return rare(list(response.token_ids))
