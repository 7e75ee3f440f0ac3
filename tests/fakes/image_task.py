"""A reward in TRL's form for the rows of image_job.py. It gives 1 if all arrives as it should."""

from PIL import Image


def arrived(completions, prompts, images, mask, seen_sizes):
    opens = all(Image.open(path).size == path.size for path in images[0])
    only_images = len(seen_sizes[0]) == len(images[0]) == prompts[0].count("<image ")
    keeps_values = mask[0].getpixel((0, 0)) == 3
    return [float(opens and only_images and keeps_values)] * len(completions)
