// The least login provider that mesh accepts. Usage: node provider.mjs DIR
// It serves with DIR/provider.pem and DIR/provider.key, and writes an ID token to DIR/token.
import { generateKeyPairSync, sign } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";

const dir = process.argv[2];
const issuer = "https://127.0.0.1:9443";
const { publicKey, privateKey } = generateKeyPairSync("ed25519");

// One answer has the fields of the discovery, the key set and the device authorization.
const answer = JSON.stringify({
  issuer,
  jwks_uri: issuer,
  token_endpoint: issuer,
  device_authorization_endpoint: issuer,
  keys: [{ ...publicKey.export({ format: "jwk" }), kid: "1", alg: "EdDSA" }],
  device_code: "device",
  user_code: "user",
  verification_uri: issuer,
  expires_in: 600,
});

const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
const iat = Math.floor(Date.now() / 1000);
const claims = { iss: issuer, aud: "mesh", sub: "cy", groups: ["/bakery"], iat, exp: iat + 600 };
const signed = `${encode({ alg: "EdDSA", kid: "1" })}.${encode(claims)}`;
const token = `${signed}.${sign(null, Buffer.from(signed), privateKey).toString("base64url")}`;

const tls = { cert: readFileSync(`${dir}/provider.pem`), key: readFileSync(`${dir}/provider.key`) };
createServer(tls, (_, response) => response.end(answer)).listen(9443, "127.0.0.1", () =>
  writeFileSync(`${dir}/token`, token),
);
