"""An app for the tests of cutovers, whose migrations convert prices from euros to cents."""
