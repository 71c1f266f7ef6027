//! Serves the real API from an opened store and state directory, without a running node.

use std::sync::Arc;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use mesh_control::{
    command::{Command, Outcome},
    model::{CaRotation, Cluster, ExternalCa, Role, UnlockKey},
    store::Store,
    token::JoinToken,
};
use mesh_image::{Registry, Store as Images};
use mesh_server::{
    Api, ApiError, Caller,
    audit::Trail,
    node_api::{
        EngineFacts, ExecRequest, ExecSession, InitRequest, JoinRequest, JoinTokens, KnownManager,
        Leadership, LocalState, Membership, NextRoot, NodeApi, RestoreRequest, SwarmState,
        attachments::Attachments,
        containers::Containers,
        events::{Feed, LocalEvents},
    },
};
use mesh_types::{NodeId, TaskId};
use mesh_volume::Volumes;
use serde_json::Value;

use super::FrozenNode;
use crate::{node::base::persist, pki};

/// The API of a frozen node. It only reads.
pub(super) struct FrozenApi(Api);

impl FrozenApi {
    pub(super) fn new(node: &FrozenNode, store: &Store) -> Self {
        let membership = Membership {
            node: node.identity.node,
            number: node.identity.number,
            cluster: node.identity.cluster,
            role: node.identity.role,
            address: persist::settings(node.state_dir()).unwrap().address.ip(),
            nat: None,
            managers: Vec::new(),
        };

        Self(Api::new(Arc::new(Opened {
            name: node.name,
            membership,
            store: store.clone(),
            volumes: Volumes::open(&node.options.volumes_dir()).unwrap(),
            images: Images::open(&node.options.images_dir()).unwrap(),
            audit: Trail::new(&node.state_dir().join("audit"), false),
        })))
    }

    /// Returns the answer's body, which is the message if the request has failed.
    pub(super) async fn get(&self, path: &str) -> Value {
        let request = http::Request::get(path).body(Default::default()).unwrap();
        let response = self.0.clone().answer(Caller::Local { uid: None }, request).await;

        let body = response.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&body).unwrap()
    }
}

struct Opened {
    name: &'static str,
    membership: Membership,
    store: Store,
    volumes: Volumes,
    images: Images,
    audit: Trail,
}

fn not_running<T>() -> Result<T, ApiError> {
    Err(ApiError::unavailable("a frozen node does not run"))
}

#[async_trait]
impl NodeApi for Opened {
    fn local(&self) -> LocalState {
        let engine = EngineFacts { hostname: self.name.to_owned(), ..EngineFacts::default() };
        LocalState { engine, swarm: SwarmState::Active(self.membership.clone()) }
    }

    fn read(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError> {
        if self.membership.role == Role::Worker {
            return Err(ApiError::worker());
        }

        f(&self.store);
        Ok(())
    }

    fn recall(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError> {
        self.read(f)
    }

    async fn catch_up(&self) -> Result<(), ApiError> {
        Ok(())
    }

    fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        let cluster = self.store.cluster.as_ref().unwrap();
        let root = pki::parse_pem(&cluster.ca_cert_pem).unwrap();

        Ok(JoinTokens {
            worker: JoinToken::new(&root, cluster.worker_secret).to_string(),
            manager: JoinToken::new(&root, cluster.manager_secret).to_string(),
        })
    }

    fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    fn images(&self) -> &Images {
        &self.images
    }

    fn audit(&self) -> Option<&Trail> {
        Some(&self.audit)
    }

    fn local_events(&self) -> Arc<LocalEvents> {
        Arc::default()
    }

    fn containers(&self) -> Option<Arc<dyn Containers>> {
        None
    }

    fn leadership(&self) -> Option<Leadership> {
        None
    }

    fn managers(&self) -> Vec<KnownManager> {
        Vec::new()
    }

    fn registry(&self) -> &Registry {
        unreachable!("only a write calls a registry")
    }

    fn fresh_id(&self) -> u128 {
        unreachable!("only a write needs an id")
    }

    async fn metrics(&self) -> String {
        String::new()
    }

    fn attachments(&self) -> Result<Arc<dyn Attachments>, ApiError> {
        not_running()
    }

    fn events(&self) -> Result<Feed, ApiError> {
        not_running()
    }

    async fn next_root(
        &self,
        _: &Cluster,
        _: NextRoot,
        _: &mut Vec<ExternalCa>,
    ) -> Result<Option<CaRotation>, ApiError> {
        not_running()
    }

    async fn set_unlock_key(&self, _: Option<UnlockKey>) -> Result<(), ApiError> {
        not_running()
    }

    async fn unlock(&self, _: UnlockKey) -> Result<(), ApiError> {
        not_running()
    }

    async fn backup(&self) -> Result<Vec<u8>, ApiError> {
        not_running()
    }

    async fn restore(&self, _: RestoreRequest) -> Result<NodeId, ApiError> {
        not_running()
    }

    async fn propose(&self, _: Command) -> Result<Outcome, ApiError> {
        not_running()
    }

    async fn init(&self, _: InitRequest) -> Result<NodeId, ApiError> {
        not_running()
    }

    async fn join(&self, _: JoinRequest) -> Result<(), ApiError> {
        not_running()
    }

    async fn leave(&self, _: bool) -> Result<(), ApiError> {
        not_running()
    }

    async fn task_exec(&self, _: TaskId, _: ExecRequest) -> Result<ExecSession, ApiError> {
        not_running()
    }
}
