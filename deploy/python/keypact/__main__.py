"""`python -m keypact` replaces Python with the program, so that signals and the exit code pass unchanged."""

import os
import sys

from keypact import binary

if __name__ == "__main__":
    try:
        os.execv(binary(), ["keypact", *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"error: {error}")
