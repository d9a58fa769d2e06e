"""The ablation of column scales, for which the package has no option."""

from contextlib import AbstractContextManager
from unittest.mock import patch

from consensus_opt.gradient_sync import layout

WITHOUT_COLUMNS = "4 bits without column scales"


def without_column_scales() -> AbstractContextManager[object]:
    """Let the buckets that are first sent in this block have no column scales."""
    return patch.object(layout, "has_column_scales", return_value=False)
