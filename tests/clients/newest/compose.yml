name: built
services:
  app:
    build: .
