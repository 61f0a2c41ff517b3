"""Runs the suite of the named driver. Prints a line for each test that passes, and then the failures."""

import os
import sys
import unittest


class Result(unittest.TestResult):
    def addSuccess(self, test: unittest.TestCase) -> None:
        print(f"\npassed {test.id()}")


os.chdir(f"suites/{sys.argv[1]}")
result = Result()
unittest.defaultTestLoader.discover("tests", top_level_dir=".").run(result)
for failed, trace in result.errors + result.failures:
    print(f"failed {failed.id()}\n{trace}")
