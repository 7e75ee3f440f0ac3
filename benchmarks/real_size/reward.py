"""A reward that costs nothing. Like a user's file, it runs in worker processes."""


def parity(completions: list[str], **columns: object) -> list[float]:
    return [float(sum(text[-4:].encode()) % 2) for text in completions]
