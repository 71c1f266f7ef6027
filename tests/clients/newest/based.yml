services:
  top:
    build:
      dockerfile_inline: FROM base
      additional_contexts:
        base: service:app
