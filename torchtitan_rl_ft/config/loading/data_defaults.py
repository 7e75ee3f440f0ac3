"""The data source of a job whose environment sets the task."""

from torchtitan_rl_ft.config.sections.rl import NUMBERED_ROWS as NUMBERED_ROWS
