"""The checkers, which compare what clients observed with the guarantees."""
