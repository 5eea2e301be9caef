"""Everything that only a node runs. An application's packages import nothing from here."""
