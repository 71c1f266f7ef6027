//! Images that are made on the node: `docker build`, `commit` and `import`.

use anyhow::Result;

use super::{Node, cases};

cases!("build": a_dockerfile_builds_on_the_nodes_images, a_container_becomes_an_image);

fn a_dockerfile_builds_on_the_nodes_images(n: &Node<'_>) -> Result<()> {
    let dockerfile = "ARG BASE\nFROM $BASE AS first\nARG STEP\nRUN $STEP >/word\n\
                      FROM busybox\nCOPY --from=first /word /\nCMD cat /word\n";
    std::fs::write(n.scratch().join("Dockerfile"), dockerfile)?;
    let build = "DOCKER_BUILDKIT=0 docker build . --build-arg BASE=only:here --build-arg";
    n.refuses(&format!("{build} STEP=true"), &["only:here", "not found"])?;
    n.ok(&format!("docker tag busybox only:here; {build} 'STEP=echo built' -t own -t own:2"))?;
    n.prints("docker run --rm --network none own:2", "built")?;
    n.ok(&format!("{build} 'STEP=cat /proc/self/oom_score_adj' -t score"))?;
    n.prints("docker run --rm --network none score; docker rmi score >&2", "0")?;
    n.refuses(&format!("{build} 'STEP=exit 7'"), &["exit status 7"])?;
    let sleeping = "pgrep -fc '^sleep 86399' || true";
    n.ok(&format!("{build} 'STEP=sleep 86399' &>/dev/null & echo $! >pid"))?;
    n.soon_prints(sleeping, "1")?;
    n.ok("kill -9 $(cat pid)")?;
    n.soon_prints(sleeping, "0")?;
    n.ok("docker rmi only:here own own:2; DOCKER_BUILDKIT=0 docker builder prune -f")?;
    n.prints("docker system df --format {{.Size}} | tail -n 1", "0B")
}

fn a_container_becomes_an_image(n: &Node<'_>) -> Result<()> {
    n.ok("docker run -d --name box --network none -e A=kept $SERVER
          docker exec box sh -c 'busybox mkdir /new; echo made >/new/file; busybox rm /etc/group'
          docker commit -c 'ENV B=$A' box committed
          docker export box | docker import -c 'ENV B=given' - imported")?;
    for (image, expected) in [("committed", "made kept"), ("imported", "made given")] {
        let script = "cat /new/file; test -e /etc/group || echo $B";
        n.prints(&format!("docker run --rm --network none {image} sh -c '{script}'"), expected)?;
    }
    n.prints("docker rmi committed imported >&2; docker ps --format {{.State}}", "running")
}
