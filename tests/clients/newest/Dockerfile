# The syntax that came with BuildKit. The image prints what each step has left.
FROM 198.51.100.7:5000/library/busybox
COPY <<END /out/1
copied
END
RUN <<END
echo ran >/out/2
END
COPY --link word /out/3
RUN --mount=type=cache,target=/cache cat /out/3 >>/cache/words && cat /cache/words >/out/4
RUN --mount=type=secret,id=token cat /run/secrets/token >/out/5 || true
CMD ["sh", "-c", "cat /out/*"]
