"""The whole federation as one member sees it: the cards that sites publish, and the overview and page made of them."""
