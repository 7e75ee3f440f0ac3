"""Finds an engine that computes wrong logits, before its samples are trained or reported.

    trained samples ---- gaps of the training pass ----+    trainer/guards/engine_gaps.py
    skipped, masked and filtered samples -- specimens --+    origins.py, probes.py
    an evaluation ------------------------- specimens --+
                                                        v
          one trainer group scores the specimens ----------> within the limit: go on
                                                        v
          every engine continues the same prompts, and           hearing.py
          every trainer group scores that too -------------> nothing stands out: go on
                                                        v
          retire an engine that fails while a peer passes,       guard.py
          and generate everything untrained again

journal/specimens.py defines the terms.
"""
