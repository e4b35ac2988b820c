"""The process that `backupsync.run` starts: its argument is the descriptor of the line to the caller."""

import sys
from multiprocessing.connection import Connection

from backupsync_client.calling.served import serve

if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])))
