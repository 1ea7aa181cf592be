"""Power cuts during writes lose no acknowledged write."""


def test_a_write_survives_a_power_cut_on_all_machines(cluster):
    cluster.worker("n1").call("create_item", "first")
    cluster.cut()
    cluster.start()
    cluster.settle(*cluster.names)
    cluster.assert_equal()
    assert cluster.worker("n2").call("items") == {"first": 0}
