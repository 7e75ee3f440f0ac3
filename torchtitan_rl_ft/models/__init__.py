"""Hugging Face models: their folders, their families, and the TorchTitan model of each.

    hf_config   -> families     -> architecture        -> titan or wrapper
    config.json    by model_type   sizes and features     the model, and its tensor names

To add a family, list its `model_type` in `WRAPPED` (`families/wrapped.py`), and a tiny config in
tests/support/wrapped_models.py. transformers supplies its tokenizer and its tensors' shapes
(`queries.py`). Add it to the tests of real jobs, because SGLang may differ.

Tensor parallelism and compilation need TorchTitan's own decoder. For a variant of that, copy
`families/qwen2.py` and list it in `FAMILIES` (`families/__init__.py`).
"""
