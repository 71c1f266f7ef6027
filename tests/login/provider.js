// The OpenID Connect provider of the lab cases: `node provider.js ISSUER DIRECTORY`.
//
// The directory has its TLS files, and `people.json`, which maps names to groups. Each start makes new signing keys.

import { createPrivateKey, generateKeyPairSync, randomUUID } from "node:crypto";
import { existsSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:https";
import { json } from "node:stream/consumers";

import { SignJWT, UnsecuredJWT } from "jose";
import Provider from "oidc-provider";

const SECRET = "a secret+with&signs";
const [issuer, directory] = process.argv.slice(2);
const read = (name) => readFileSync(`${directory}/${name}`);
const groupsOf = (name) => JSON.parse(read("people.json"))[name];

// Node.js 20 can deadlock while it exports a generated key as a JWK, so the key is read anew from its text.
function newKey(kind, options) {
  const privateKeyEncoding = { type: "pkcs8", format: "pem" };
  const { privateKey } = generateKeyPairSync(kind, { ...options, privateKeyEncoding });
  return { kid: randomUUID(), key: createPrivateKey(privateKey) };
}

const rsa = newKey("rsa", { modulusLength: 2048 });
const ec = newKey("ec", { namedCurve: "P-256" });

const provider = new Provider(issuer, {
  clients: [
    {
      client_id: "mesh",
      client_secret: SECRET,
      grant_types: ["urn:ietf:params:oauth:grant-type:device_code"],
      response_types: [],
    },
  ],
  claims: { profile: ["preferred_username"], teams: ["teams"] },
  conformIdTokenClaims: false,
  cookies: { keys: [randomUUID()] },
  features: { deviceFlow: { enabled: true }, devInteractions: { enabled: false } },
  jwks: { keys: [rsa, ec].map(({ kid, key }) => ({ kid, ...key.export({ format: "jwk" }) })) },
  findAccount: (_, accountId) => {
    const name = accountId.replace("id-", "");
    return { accountId, claims: () => ({ sub: accountId, preferred_username: name, teams: groupsOf(name) }) };
  },
});

// The page at which a person signs in. It takes the name from a header.
async function signIn({ req, res }) {
  const name = req.headers.person;
  if (!groupsOf(name)) {
    return provider.interactionResult(req, res, { error: "access_denied" });
  }

  const accountId = `id-${name}`;
  const { params } = await provider.interactionDetails(req, res);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  return provider.interactionResult(req, res, { login: { accountId }, consent: { grantId: await grant.save() } });
}

// Makes a token of ann with some changes, as a misconfigured provider would.
function sign({ alg = "RS256", ...changes }) {
  const iat = Math.floor(Date.now() / 1000);
  const valid = { iss: issuer, aud: "mesh", sub: "id-ann", iat, exp: iat + 600, jti: randomUUID() };
  const claims = { ...valid, teams: groupsOf("ann"), ...changes };
  if (alg === "none") {
    return new UnsecuredJWT(claims).encode();
  }

  const { kid, key } = { RS256: rsa, PS256: rsa, ES256: ec, HS256: { key: Buffer.from(SECRET) } }[alg];
  return new SignJWT(claims).setProtectedHeader({ alg, kid }).sign(key);
}

// With the file `basic`, the client's secret counts only in the header, as it does by default in Glewlwyd.
function lacksBasicAuth({ path, headers }) {
  return existsSync(`${directory}/basic`) && ["/device/auth", "/token"].includes(path) && !headers.authorization;
}

// Authentik lets one address begin 20 logins an hour.
let startsLeft = 20;

provider.use(async (context, next) => {
  if (context.path.startsWith("/interaction/")) {
    context.redirect(await signIn(context));
  } else if (context.path === "/sign") {
    context.body = await sign(await json(context.req));
  } else if (context.path === "/token" && existsSync(`${directory}/slow`)) {
    rmSync(`${directory}/slow`);
    context.status = 400;
    context.body = { error: "slow_down" };
  } else if (context.path === "/device/auth" && startsLeft-- <= 0) {
    context.status = 429;
    context.body = { error: "slow_down" };
  } else if (lacksBasicAuth(context)) {
    context.status = 401;
    context.body = { error: "invalid_client" };
  } else if (!existsSync(`${directory}/hung`)) {
    await next();
  } else {
    context.respond = false;
  }

  // The default of 5 s would make each login slow.
  if (context.body?.device_code) {
    context.body.interval = 1;
  }
});

const { hostname, port } = new URL(issuer);
createServer({ key: read("key.pem"), cert: read("cert.pem") }, provider.callback()).listen(port, hostname);

// The provider must not outlive the test, however that ends.
process.stdin.on("end", () => process.exit()).resume();
