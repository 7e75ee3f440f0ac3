def right_color(completions: list[str], answer: list[str], **kwargs: object) -> list[float]:
    words = [text.strip(" .\n").lower() for text in completions]
    return [float(word == color) for word, color in zip(words, answer, strict=True)]
