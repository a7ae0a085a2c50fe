//! Takes rights away from clients that hold tokens and open streams.

mod new_keyspaces;
mod passwords;
mod streams;
mod tokens;

use crate::harness::{Cluster, CommandOutput, TempDir, channel, tools};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;
use std::process::Command;
use tonic::transport::Channel;

const JWT_SECRET: &str = "a secret of some length";

/// A cluster whose default keyspace has the user root. Every password is `secret`.
struct Store {
    cluster: Cluster,
    _keys: TempDir,
}

impl Store {
    fn start(name: &str, members: usize, flags: &[&str]) -> Store {
        Store::with_keys(name, members, flags, TempDir::new(&format!("{name}-keys")))
    }

    fn with_jwt(name: &str, ttl: &str) -> Store {
        let keys = TempDir::new(&format!("{name}-keys"));
        let secret = keys.path().join("secret");
        std::fs::write(&secret, JWT_SECRET).expect("the directory exists");

        let flag =
            format!("--auth-token=jwt,sign-method=HS256,ttl={ttl},priv-key={}", secret.display());
        Store::with_keys(name, 1, &[&flag], keys)
    }

    fn with_keys(name: &str, members: usize, flags: &[&str], _keys: TempDir) -> Store {
        let flags = [flags, &["--bcrypt-cost=4", "--unsafe-no-fsync"]].concat();
        let store = Store { cluster: Cluster::start(name, members, &flags), _keys };
        store.root("user add root:secret; user grant-role root root");
        store
    }

    fn channel(&self) -> Channel {
        channel(&self.cluster.members[0].client())
    }

    /// Runs `quoratectl` as root for each of `commands`, which are separated by semicolons.
    #[track_caller]
    fn root(&self, commands: &str) {
        for command in commands.split(';') {
            let mut ctl = Command::new(tools().join("quoratectl"));
            ctl.args(["--endpoints", &self.cluster.members[0].client(), "--user=root:secret"]);
            let ran: CommandOutput =
                ctl.args(command.split_whitespace()).output().expect("it runs").into();
            assert_eq!(ran.code, 0, "{command}: {ran:?}");
        }
    }

    /// Adds a user who may read and write the keys under `e/`, through a role of the same name.
    fn add_user(&self, name: &str) {
        self.root(&format!(
            "user add {name}:secret; role add {name}; user grant-role {name} {name};
             role grant-permission {name} readwrite e/ --prefix"
        ));
    }

    async fn token(&self, name: &str) -> String {
        crate::auth::token(&self.channel(), name).await.expect("the password is right")
    }

    /// Sets a user's password to `secret` again, which counts as a new one.
    async fn renew_password(&self, name: &str) {
        let request = pb::AuthUserChangePasswordRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        let request = crate::auth::with_token(request, Some(&self.token("root").await));
        AuthClient::new(self.channel()).user_change_password(request).await.expect("root may");
    }
}
