"""The chief's script in the benchmark `shards`: `paced_script.py PARAMETERS SECONDS` trains without end."""

import sys

from linear_script import train
from paced_model import Paced

if __name__ == "__main__":
    train(Paced(int(sys.argv[1]), float(sys.argv[2])))
