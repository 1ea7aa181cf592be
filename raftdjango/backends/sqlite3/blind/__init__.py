"""Recognises writes whose effect is known without executing them."""
