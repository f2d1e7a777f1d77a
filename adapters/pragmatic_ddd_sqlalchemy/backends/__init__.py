"""One back end for each database. No other code asks which database it is on."""
