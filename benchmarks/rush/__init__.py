"""The `rush` benchmark, which sends a site more visitors than it can serve.

`plan` lists the rushes, `sites` and `machines` run the shop in `project`, `measuring` sends it
`visitors`, `results` computes and stores the figures, and `report` and `plot` present them.
"""
