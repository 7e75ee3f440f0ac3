"""Hugging Face models: their folders, their families, and the TorchTitan model of each.

    hf_config   -> families     -> architecture        -> titan
    config.json    by model_type   sizes and features     TorchTitan model, tensor names

To add a family, copy `families/qwen2.py`, which turns a config.json into an `Architecture`, and
list its `model_type` in `FAMILIES` (`families/__init__.py`). That is enough for a variant of the
dense decoder. A new feature also needs a field in `Architecture` and its layer in `titan.py`.
"""
