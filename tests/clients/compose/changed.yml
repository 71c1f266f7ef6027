services:
  web:
    environment: {RELEASE: second}
