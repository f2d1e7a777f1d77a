"""A seeded test of the rule that a program that is right in SQLAlchemy is right on aggregates.

Where plain SQLAlchemy succeeds and stores what the program meant, ``app.execute`` succeeds with the
same query results, the same rows, and the same calls of insert and delete listeners, in any order.
The rule has four exceptions:

1. ``work.remove`` equals ``session.delete`` at the commit, but after any flush, queries omit the
   aggregate. An explicit flush, a savepoint or an unfilterable query may delete it earlier.
2. After ``Line(order=order)``, ``order.lines`` shows the line once, and an explicit flush or the
   commit stores it. The commit raises if a loaded list shows a new line that has no order.
3. After "pop, get", a read that does not autoflush still finds the row.
4. If one flush changes a list and deletes its parent, the listeners follow the objects, whereas
   SQLAlchemy leaves new children and an orphan's descendants to the database's cascade.

A seed selects one short program. It runs on twin classes, then on aggregates in a command, and in
a plain session of the application, which is held to the same rule.
Some styles have subclasses, and some programs turn autoflush off, entirely or for a block.

    tables.py   the tables and their rows
    styles.py   the aggregates and their twins
    program.py  the text of a program, and the rows that it means to store
    changes.py  draws a program from the statements that change something
    reads.py    the reads between those statements, and the exceptions that apply to each
    runner.py   runs a program on either kind of classes
    verdict.py  compares the two outcomes
"""
