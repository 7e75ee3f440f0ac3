"""A reward for `EpisodeJob`, in a file that a worker imports quickly."""


def count_messages(prompt, response):
    return len(response.messages)
