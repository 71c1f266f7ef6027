//! The messages whose form between managers is not openraft's. Every release must understand them,
//! whichever version of openraft it has.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use crate::types::{LogId, Types, Vote};

/// A follower's response to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has stored all entries.
    Success,
    /// The follower lacks the entry that precedes them.
    Conflict,
    /// The follower has seen a later election.
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Returns `None` if this is a conflict although no entry precedes those of `request`.
    pub(crate) fn result_of(
        self,
        request: &AppendEntriesRequest<Types>,
    ) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(request.last_log_id()),
            Self::Conflict => {
                Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A request for a vote or a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ballot {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether a leader hands over to the candidate, so that voters need not wait for its lease.
    #[serde(default)]
    leadership_transfer: bool,
    /// That leader's vote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leadership_transfer_from: Option<Vote>,
}

impl From<VoteRequest<Types>> for Ballot {
    fn from(request: VoteRequest<Types>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let leadership_transfer = leadership_transfer_from.is_some();

        Self { vote, last_log_id, leadership_transfer, leadership_transfer_from }
    }
}

impl Ballot {
    /// A transfer that names no leader counts as one by the leader of `own_vote`, the voter's vote.
    pub(crate) fn into_request(self, own_vote: Vote) -> VoteRequest<Types> {
        let assumed = self.leadership_transfer.then_some(own_vote);

        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: self.leadership_transfer_from.or(assumed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{decode, encode};

    // These bytes were encoded by openraft 0.10.0-alpha.37, which releases up to 0.4 have.
    const VOTE: &[u8] = b"\x82\xa9leader_id\x82\xa4term\x07\xa9voted_for\x02\xa9committed\xc2";
    const TRUE: &[u8] = b"\xc3";
    const FALSE: &[u8] = b"\xc2";

    fn released_ballot(is_transfer: &[u8]) -> Vec<u8> {
        let rest = b"\xablast_log_id\xc0\xb3leadership_transfer";
        [b"\x83\xa4vote", VOTE, rest, is_transfer].concat()
    }

    fn leader() -> Vote {
        Vote::new_committed(6, 1)
    }

    #[test]
    fn responses_to_appends_have_the_released_form() {
        let higher_vote = [b"\x81\xaaHigherVote", VOTE].concat();
        let responses: [(_, &[u8]); 3] = [
            (AppendResponse::Success, b"\xa7Success"),
            (AppendResponse::Conflict, b"\xa8Conflict"),
            (AppendResponse::HigherVote(Vote::new(7, 2)), &higher_vote),
        ];

        for (response, bytes) in responses {
            assert_eq!(encode(&response).unwrap(), bytes);
            assert_eq!(decode::<AppendResponse>(bytes).unwrap(), response);
        }
    }

    #[test]
    fn an_ordinary_ballot_has_the_released_form() {
        let request = VoteRequest::new(Vote::new(7, 2), None);
        let released = released_ballot(FALSE);
        assert_eq!(encode(&Ballot::from(request.clone())).unwrap(), released);

        let received: Ballot = decode(&released).unwrap();
        assert_eq!(received.into_request(leader()), request);
    }

    #[test]
    fn a_transfer_to_a_released_manager_ends_the_lease() {
        let received: Ballot = decode(&released_ballot(TRUE)).unwrap();

        assert_eq!(received.into_request(leader()).leadership_transfer_from, Some(leader()));
    }

    #[test]
    fn old_and_new_voters_recognise_a_transfer() {
        #[derive(Deserialize)]
        struct Released {
            leadership_transfer: bool,
        }

        let mut request = VoteRequest::new(Vote::new(7, 2), None);
        request.leadership_transfer_from = Some(leader());
        let sent = encode(&Ballot::from(request.clone())).unwrap();
        assert!(decode::<Released>(&sent).unwrap().leadership_transfer);

        let later_leader = Vote::new_committed(7, 3);
        assert_eq!(decode::<Ballot>(&sent).unwrap().into_request(later_leader), request);
    }
}
