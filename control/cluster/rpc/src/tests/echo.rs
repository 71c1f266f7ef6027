//! The handler behind the listeners of the tests.

use super::*;

/// A handler that answers every call and counts the calls.
#[derive(Default)]
pub(super) struct Echo {
    pub(super) calls: AtomicUsize,
    pub(super) refusals: Refusals,
    pub(super) joiner: std::sync::Mutex<Option<Joiner>>,
    pub(super) raft: tokio::sync::OnceCell<Raft>,
}

impl Echo {
    fn count(&self) {
        self.calls.fetch_add(1, Ordering::SeqCst);
    }

    /// Waits until `count` connections have been counted as refused. The client may see its
    /// connection close before the server has counted it.
    pub(super) async fn refused(&self, count: u64) {
        let counted = || self.refusals.counters()[1];
        let since = Instant::now();
        while counted().1 < count && since.elapsed() < TIMEOUT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(counted(), ("rpc_handshakes_refused", count));
    }
}

#[async_trait]
impl RpcHandler for Echo {
    async fn vouch(&self, _: Subject, _: Standing) -> Result<(), RpcError> {
        Ok(())
    }

    fn volume_work(&self, (sender, mut chunks): crate::pipe::Pipe) -> Result<(), RpcError> {
        tokio::spawn(async move {
            while let Some(Ok(chunk)) = chunks.next().await {
                let _ = sender.send(chunk).await;
            }
        });
        Ok(())
    }

    fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    async fn join(&self, from: Joiner, request: JoinRequest) -> Result<JoinResponse, RpcError> {
        self.count();
        let _ = request;
        *self.joiner.lock().unwrap() = Some(from);
        Err(RpcError::new(RpcErrorKind::Denied, "invalid join token"))
    }

    async fn raft(&self, _: Subject, kind: RpcKind, body: Bytes) -> Result<Bytes, RpcError> {
        self.count();
        let Some(raft) = self.raft.get() else { return Ok(body) };
        raft.serve(kind, body).await.map_err(|e| RpcError::new(RpcErrorKind::Unavailable, e))
    }

    async fn session(
        &self,
        from: Subject,
        request: SessionRequest,
    ) -> Result<BoxStream<'static, NodeUpdate>, RpcError> {
        self.count();
        let _ = from;
        let first = request.revision.get();
        Ok(futures::stream::iter(first..first + 100)
            .map(|n| NodeUpdate {
                delta: Delta { to: Revision::new(n).unwrap(), ..Delta::default() },
                ..NodeUpdate::default()
            })
            .boxed())
    }

    async fn report(&self, _: Subject, request: ReportRequest) -> Result<ReportResponse, RpcError> {
        self.count();
        Ok(ReportResponse { revision: request.acked, ..ReportResponse::default() })
    }

    async fn secrets(&self, _: Subject, _: SecretRequest) -> Result<SecretResponse, RpcError> {
        self.count();
        Ok(SecretResponse::Removed)
    }

    async fn exec(
        &self,
        _: Subject,
        request: ExecRequest,
        mut input: FrameReader<ExecInput>,
        output: FrameWriter<ExecOutput>,
    ) {
        self.count();
        output.send(&ExecOutput::Started).await.unwrap();
        loop {
            match input.next().await {
                Ok(Some(ExecInput::Stdin(data))) => {
                    let Ok(()) = output.send(&ExecOutput::Stdout(data)).await else { return };
                }
                Ok(Some(ExecInput::StdinEnd) | None) => break,
                Ok(Some(_)) => {}
                // The connection was closed, so nobody would receive an exit code.
                Err(_) => return,
            }
        }
        let code = i32::try_from(request.argv.len()).unwrap();
        let _ = output.send(&ExecOutput::Exit(code)).await;
    }

    async fn renew(&self, from: Subject, _: RenewRequest) -> Result<RenewResponse, RpcError> {
        self.count();
        let voter = NodeNumber::MIN;
        Ok(RenewResponse { role: from.role, voter, cert_pem: String::new(), unlock_key: None })
    }

    async fn logs(&self, _: Subject, request: LogsRequest, output: FrameWriter<LogsOutput>) {
        self.count();
        for (task, at_ns) in request.tasks {
            let line = LogLine { task, stderr: false, at_ns, text: Bytes::from_static(b"x\n") };
            output.send(&LogsOutput::Lines(vec![line])).await.unwrap();
        }
    }

    async fn stats(&self, _: Subject) -> Result<StatsResponse, RpcError> {
        self.count();
        Ok(StatsResponse::default())
    }

    async fn held_ports(&self, _: Subject, since: Revision) -> Result<StatsResponse, RpcError> {
        Ok(StatsResponse { applied: Some(since), ..StatsResponse::default() })
    }

    async fn paths(&self, _: Subject, _: PathsRequest) -> Result<PathsResponse, RpcError> {
        self.count();
        Ok(PathsResponse::default())
    }

    async fn loads(&self, _: Subject, _: LoadsRequest) -> Result<LoadsResponse, RpcError> {
        self.count();
        Ok(LoadsResponse::default())
    }

    async fn doctor(&self, _: Subject, _: DoctorRequest) -> Result<DoctorResponse, RpcError> {
        self.count();
        Ok(DoctorResponse::default())
    }

    async fn link(&self, _: Subject, _: LinkRequest) -> Result<LinkResponse, RpcError> {
        self.count();
        Ok(LinkResponse { mtu: mesh_types::Mtu::ETHERNET, carries: None })
    }

    async fn usage(&self, _: Subject, _: UsageRequest) -> Result<UsageResponse, RpcError> {
        self.count();
        Ok(UsageResponse::default())
    }

    async fn leave(&self, _: Subject) -> Result<(), RpcError> {
        self.count();
        Ok(())
    }

    async fn keys(&self, _: Subject, _: keys::Request) -> Result<keys::Answer, RpcError> {
        self.count();
        Ok(keys::Answer::Unwanted)
    }

    async fn anti_entropy(&self, _: Subject, body: Bytes) -> Result<Bytes, RpcError> {
        self.count();
        Ok(body)
    }
}
