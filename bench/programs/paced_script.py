"""The chief's script in the benchmark `shards`: `paced_script.py PARAMETERS SECONDS` trains without end."""

import sys

from programs.linear_script import train
from programs.paced_model import Paced

if __name__ == "__main__":
    train(Paced(int(sys.argv[1]), float(sys.argv[2])))
