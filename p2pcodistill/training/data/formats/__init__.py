"""One reader for each format of tables. `data.tables.open_table` chooses among them."""
