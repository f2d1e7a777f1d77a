"""A seeded differential test of the rule for commits.

A commit stores exactly what the program's objects showed just before it, changes no other
aggregate, leaves every invariant true, and advances the version of each changed aggregate.
Otherwise it raises and stores nothing.

A seed selects one short command. Each of its statements runs on mapped objects, and on plain
objects that the library never sees. The rows must then equal the plain objects.

    styles.py        the mapped classes and their tables
    plain.py         the plain objects, and what the rule demands for their state
    scenario.py      what a seed selects: the style, the entry point, the size and the rival
    operations.py    the statements that can be drawn
    operands.py      the orders, lists and values that they work on
    program.py       runs a statement on both kinds of objects
    entry_points.py  runs a program in a transaction of the application
    rows.py          writes and reads the rows without the library
    verdict.py       compares the outcome with the rule
"""
