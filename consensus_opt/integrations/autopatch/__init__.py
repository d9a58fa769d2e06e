"""All that ``import consensus_opt`` changes in other libraries; CONTRIBUTING.md has the list."""

from consensus_opt.integrations.autopatch import deepspeed, huggingface  # noqa: F401
