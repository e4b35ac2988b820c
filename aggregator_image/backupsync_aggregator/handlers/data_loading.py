"""The version of the rules by which workers pick a mini-batch's examples."""

from typing import Final

KEY: Final = "data_loading"
VERSION: Final = 2
