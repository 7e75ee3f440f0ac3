"""What the corrections for the engines' sampling gain on a pretrained model."""
