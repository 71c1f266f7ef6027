//! Verifies an ID token (OpenID Connect Core, section 3.1.3.7), and reads whom it describes.

use http::StatusCode;
use jsonwebtoken::{
    AlgorithmFamily, DecodingKey, Header, Validation,
    errors::ErrorKind,
    jwk::{Jwk, KeyAlgorithm, PublicKeyUse},
};
use mesh_control::model::{LoginProvider, UsedToken};
use ring::digest::{SHA256, digest};
use serde_json::Value;
use thiserror::Error;

use super::signature;
use crate::error::ApiError;

/// How far the clocks of the provider and a manager may differ.
const LEEWAY_SECS: u64 = 60;
/// The standard's limit for a subject, which also applies to names here.
const SUBJECT_MAX: usize = 255;
/// The claims that may name a person, the best first. Dex often sends only the last.
const NAME_CLAIMS: [&str; 3] = ["preferred_username", "email", "name"];
/// The most keys that are tried for a token that names none.
const KEYS_TRIED_MAX: usize = 8;

/// Why an ID token is refused. No message quotes the token.
#[derive(Debug, PartialEq, Eq, Error)]
pub(super) enum InvalidToken {
    #[error("is malformed, encrypted, or signed with an unknown algorithm")]
    Malformed,
    #[error("is signed with a shared secret: choose an algorithm such as RS256 at the provider")]
    Algorithm,
    #[error("is not signed by any of the provider's current keys")]
    Signature,
    #[error("is from another issuer than this cluster's")]
    Issuer,
    #[error("is for another audience than this cluster's client")]
    Audience,
    #[error("has expired or is too old: log in again, and check the managers' clocks")]
    Expired,
    #[error("is not valid yet: check the clocks of the managers and the provider")]
    Early,
    #[error("has no valid claim `{0}`")]
    Claim(String),
}

impl From<ErrorKind> for InvalidToken {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::InvalidIssuer => Self::Issuer,
            ErrorKind::InvalidAudience => Self::Audience,
            ErrorKind::ExpiredSignature => Self::Expired,
            ErrorKind::ImmatureSignature => Self::Early,
            ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
                Self::Claim(claim)
            }
            _ => Self::Malformed,
        }
    }
}

impl From<InvalidToken> for ApiError {
    fn from(why: InvalidToken) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, format!("the ID token {why}"))
    }
}

/// The person that a valid token describes.
pub(super) struct Person {
    pub(super) subject: String,
    pub(super) name: String,
    /// `None` if the token lacks the claim.
    pub(super) groups: Option<Vec<String>>,
    pub(super) token: UsedToken,
}

/// A token that is not verified yet.
pub(super) struct IdToken<'a> {
    text: &'a str,
    header: Header,
}

impl<'a> IdToken<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, InvalidToken> {
        let header = jsonwebtoken::decode_header(text).map_err(|_| InvalidToken::Malformed)?;
        if header.alg.family() == AlgorithmFamily::Hmac {
            return Err(InvalidToken::Algorithm);
        }
        Ok(Self { text, header })
    }

    pub(super) fn verify(
        &self,
        settings: &LoginProvider,
        keys: &[Jwk],
    ) -> Result<Person, InvalidToken> {
        let claims = self.claims(settings, keys)?;

        // A token that another client has obtained may name this one among its audiences.
        let is_for_client = match claims["azp"].as_str() {
            Some(client) => client == settings.client_id,
            None => claims["aud"].as_array().is_none_or(|audiences| audiences.len() == 1),
        };
        if !is_for_client {
            return Err(InvalidToken::Audience);
        }

        let subject = printable(&claims["sub"]).ok_or_else(|| InvalidToken::Claim("sub".into()))?;
        let name = NAME_CLAIMS.iter().find_map(|claim| printable(&claims[*claim]));
        Ok(Person {
            subject: subject.to_owned(),
            name: name.unwrap_or(subject).to_owned(),
            groups: groups(&claims, &settings.groups_claim),
            token: UsedToken { issued_ms: issued_ms(&claims)?, digest: self.digest()? },
        })
    }

    fn claims(&self, settings: &LoginProvider, keys: &[Jwk]) -> Result<Value, InvalidToken> {
        signature::install();

        let mut validation = Validation::new(self.header.alg);
        validation.set_required_spec_claims(&["iss", "aud", "sub", "exp"]);
        validation.set_issuer(&[&settings.issuer]);
        validation.set_audience(&[&settings.client_id]);
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_SECS;

        for key in keys.iter().filter_map(|key| self.matching(key)).take(KEYS_TRIED_MAX) {
            match jsonwebtoken::decode::<Value>(self.text, &key, &validation) {
                Ok(verified) => return Ok(verified.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(error.into_kind().into()),
            }
        }
        Err(InvalidToken::Signature)
    }

    /// Returns the key if the provider may have signed this token with it.
    fn matching(&self, key: &Jwk) -> Option<DecodingKey> {
        let Header { alg, kid, .. } = &self.header;
        let is_candidate = (kid.is_none() || *kid == key.common.key_id)
            && matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature))
            && key.common.key_algorithm.is_none_or(|only| only == KeyAlgorithm::from(*alg));
        if !is_candidate {
            return None;
        }
        DecodingKey::from_jwk(key).ok().filter(|key| key.family() == alg.family())
    }

    fn digest(&self) -> Result<[u8; 32], InvalidToken> {
        let (signed, _) = self.text.rsplit_once('.').ok_or(InvalidToken::Malformed)?;
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, signed.as_bytes()).as_ref());
        Ok(bytes)
    }
}

/// When the token was issued. It must be recent whatever its expiry, or a person could keep tokens
/// for the time after their dismissal.
fn issued_ms(claims: &Value) -> Result<u64, InvalidToken> {
    let seconds = claims["iat"].as_f64().ok_or_else(|| InvalidToken::Claim("iat".into()))?;
    let issued_ms = (seconds * 1000.0) as u64;
    let now_ms = jsonwebtoken::get_current_timestamp() * 1000;

    if issued_ms > now_ms + LEEWAY_SECS * 1000 {
        return Err(InvalidToken::Early);
    }
    if issued_ms + UsedToken::AGE_MAX_MS < now_ms {
        return Err(InvalidToken::Expired);
    }
    Ok(issued_ms)
}

fn printable(claim: &Value) -> Option<&str> {
    let text = claim.as_str()?;
    let is_valid = (1..=SUBJECT_MAX).contains(&text.len()) && !text.contains(char::is_control);
    is_valid.then_some(text)
}

/// Reads a list of names, or a single one. `claim` is a key, or else a path with dots.
fn groups(claims: &Value, claim: &str) -> Option<Vec<String>> {
    let nested = || claim.split('.').try_fold(claims, |parent, key| parent.get(key));
    match claims.get(claim).or_else(nested)? {
        Value::String(group) => Some(vec![group.clone()]),
        Value::Array(all) => {
            Some(all.iter().filter_map(Value::as_str).map(str::to_owned).collect())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    /// Verifies a token with one changed claim. The provider has published the key of seed 1.
    fn verify(seed: u8, claim: &str, value: Value) -> Option<InvalidToken> {
        let now = jsonwebtoken::get_current_timestamp();
        let mut claims = json!({"iss": "i", "aud": "c", "sub": "s", "iat": now, "exp": now + 60});
        claims[claim] = value;

        let key = |seed: u8| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let parts = [json!({"alg": "EdDSA"}), claims];
        let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = URL_SAFE_NO_PAD.encode(key(seed).sign(signed.as_bytes()));
        let text = format!("{signed}.{signature}");

        let point = URL_SAFE_NO_PAD.encode(key(1).public_key());
        let published = json!({"kty": "OKP", "crv": "Ed25519", "x": point});
        let keys: [Jwk; 1] = [serde_json::from_value(published).unwrap()];
        let settings =
            LoginProvider { issuer: "i".into(), client_id: "c".into(), ..Default::default() };
        IdToken::parse(&text).unwrap().verify(&settings, &keys).err()
    }

    #[test]
    fn the_signature_and_each_claim_are_checked() {
        assert_eq!(verify(1, "azp", json!("c")), None);
        assert_eq!(verify(2, "azp", json!("c")), Some(InvalidToken::Signature));

        for (claim, value, why) in [
            ("iss", json!("other"), InvalidToken::Issuer),
            ("aud", json!("other"), InvalidToken::Audience),
            ("aud", json!(["c", "other"]), InvalidToken::Audience),
            ("aud", Value::Null, InvalidToken::Claim("aud".into())),
            ("azp", json!("other"), InvalidToken::Audience),
            ("exp", json!(1), InvalidToken::Expired),
            ("iat", json!(1), InvalidToken::Expired),
            ("iat", json!(u64::MAX), InvalidToken::Early),
            ("nbf", json!(u64::MAX), InvalidToken::Early),
            ("sub", json!(""), InvalidToken::Claim("sub".into())),
        ] {
            assert_eq!(verify(1, claim, value), Some(why), "{claim}");
        }
    }

    #[test]
    fn groups_are_found_by_a_key_or_a_path() {
        let claims = json!({"https://a.test/group": "a", "realm_access": {"roles": ["b"]}});
        assert_eq!(groups(&claims, "https://a.test/group").unwrap(), ["a"]);
        assert_eq!(groups(&claims, "realm_access.roles").unwrap(), ["b"]);
        assert_eq!(groups(&claims, "groups"), None);
    }
}
