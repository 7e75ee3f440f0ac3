"""The real router over modelled engines, in virtual time."""
