//! Creates, redeems and revokes temporary join tokens.

use mesh_types::TokenId;

use super::{ApplyContext, Store};
use crate::{
    command::{NewNode, Outcome, Rejection},
    model::TemporaryToken,
    token::InvalidToken,
};

/// The maximum number of valid tokens.
const TOKENS_MAX: usize = 10_000;
/// How long an expired token is remembered, so that its holder learns why it is refused.
const RETENTION_MS: u64 = 24 * 3600 * 1000;

impl Store {
    pub(super) fn create_join_token(
        &mut self,
        at: ApplyContext,
        id: TokenId,
        token: TemporaryToken,
    ) -> Result<Outcome, Rejection> {
        let is_valid = |token: &TemporaryToken| token.grants(at.now_ms).is_ok();
        if self.join_tokens.values().filter(|it| is_valid(it)).count() >= TOKENS_MAX {
            return Err(Rejection::Exhausted(format!(
                "the cluster has {TOKENS_MAX} join tokens, which is the limit: revoke some with \
                 `meshctl swarm join-token --revoke`"
            )));
        }
        let is_below_limit = self.join_tokens.len() < TOKENS_MAX;
        self.join_tokens.retain(|_, it| {
            is_valid(it) || is_below_limit && at.now_ms < it.expires_ms.saturating_add(RETENTION_MS)
        });
        let created_ms = self.level.distrusts_clocks().then_some(at.now_ms);
        self.join_tokens.entry(id).or_insert(TemporaryToken { created_ms, ..token });
        Ok(Outcome::Done)
    }

    /// When the leader must next propose [`crate::command::Command::ExpireJoinTokens`].
    pub(crate) fn next_token_expiry_ms(&self) -> Option<u64> {
        let unmarked = self.join_tokens.values().filter(|token| !token.has_expired);
        unmarked.map(|token| token.expires_ms).min()
    }

    pub(super) fn expire_join_tokens(&mut self, at: ApplyContext) -> Outcome {
        for token in self.join_tokens.values_mut() {
            token.has_expired |= token.expires_ms <= at.now_ms;
        }
        Outcome::Done
    }

    /// Admits a node and counts one use of its join token. Both happen in one transaction, so that
    /// concurrent joins at different managers cannot exceed the token's limit.
    pub(super) fn redeem_join_token(
        &mut self,
        at: ApplyContext,
        id: TokenId,
        node: &NewNode,
    ) -> Result<Outcome, Rejection> {
        let found = self.join_tokens.get(&id).filter(|token| token.role == node.spec.role);
        let mut token = *found.ok_or_else(|| Rejection::Forbidden(InvalidToken.to_string()))?;
        token.grants(at.now_ms).map_err(|lapsed| Rejection::Forbidden(lapsed.to_string()))?;
        let admitted = self.add_node(at, node)?;
        token.uses_left = token.uses_left.map(|uses| uses - 1);
        self.join_tokens.insert(id, token);
        Ok(admitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, new_node},
        model::Role,
    };

    fn create(bench: &mut Bench, number: u128, uses_left: Option<u32>) -> TokenId {
        let (id, expires_ms) = (TokenId::from_bits(number), bench.now_ms + 1000);
        let token = TemporaryToken::new(Role::Worker, expires_ms, uses_left);
        bench.apply(Command::CreateJoinToken { id, token }).unwrap();
        id
    }

    /// Joins a node with the token. Returns the reason for a refusal, or an empty string on
    /// success.
    fn join(bench: &mut Bench, id: TokenId, number: u8) -> String {
        let node = Box::new(new_node(number, Role::Worker));
        let refusal = bench.apply(Command::RedeemJoinToken { id, node }).err();
        refusal.map(|it| it.to_string()).unwrap_or_default()
    }

    #[test]
    fn only_an_admitted_node_spends_a_use() {
        let mut bench = Bench::with_nodes(1);
        let id = create(&mut bench, 1, Some(2));
        assert_eq!(join(&mut bench, id, 2), "");
        assert!(join(&mut bench, id, 2).contains("already exists"));
        assert_eq!(join(&mut bench, id, 3), "");
        assert!(join(&mut bench, id, 4).contains("used up"));
    }

    #[test]
    fn a_token_expires_and_is_forgotten_later() {
        let mut bench = Bench::with_nodes(1);
        let id = create(&mut bench, 1, None);
        bench.now_ms += 999;
        assert_eq!(join(&mut bench, id, 2), "");
        bench.now_ms += 1;
        assert!(join(&mut bench, id, 3).contains("expired"));
        bench.now_ms += RETENTION_MS;
        let other = create(&mut bench, 2, None);
        assert!(bench.store.join_tokens.keys().eq([&other]));
    }

    #[test]
    fn a_wrong_clock_neither_revives_nor_prolongs_a_token() {
        let mut bench = Bench::with_nodes(1);
        let (id, right_ms) = (create(&mut bench, 1, None), bench.now_ms);
        assert_eq!(bench.settle(), Some(right_ms + 1000));
        bench.now_ms += 80 * RETENTION_MS;
        bench.settle();
        bench.now_ms = right_ms;
        assert!(join(&mut bench, id, 2).contains("expired"));
        bench.now_ms += 80 * RETENTION_MS;
        let early = create(&mut bench, 2, None);
        bench.now_ms = right_ms;
        assert!(join(&mut bench, early, 2).contains("in the future"));
    }

    #[test]
    fn revoking_or_rotating_ends_a_token() {
        let mut bench = Bench::with_nodes(1);
        let [id, other] = [1, 2].map(|number| create(&mut bench, number, None));
        bench.apply(Command::RevokeJoinToken { id }).unwrap();
        assert_eq!(join(&mut bench, id, 2), "invalid join token");
        for (role, refusal) in [(Role::Manager, ""), (Role::Worker, "invalid join token")] {
            bench.apply(Command::RotateToken { role, secret: [9; 16] }).unwrap();
            assert_eq!(join(&mut bench, other, 2), refusal);
        }
    }
}
