"""An ordinary Django REST framework project with token authentication."""
