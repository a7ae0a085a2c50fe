//! The `auth`, `user` and `role` commands.

use super::output::{Printer, Renderings};
use super::password::{self, Input};
use super::{ByteArg, ClientChannel, CommandResult, Ctl, Failure, prefix_end};
use crate::common::go_quote;
use clap::{ArgAction, Subcommand};
use quorate::api::proto::authpb::permission::Type;
use quorate::api::proto::authpb::{Permission, UserAddOptions};
use quorate::api::proto::etcdserverpb as pb;
use quorate::api::proto::etcdserverpb::auth_client::AuthClient;

#[derive(Clone, Copy, Subcommand)]
pub enum Auth {
    /// Enable authentication; the user root must exist
    Enable,
    /// Disable authentication, which gives every client full access
    Disable,
    /// Show whether authentication is enabled
    Status,
}

#[derive(Subcommand)]
pub enum User {
    /// Create a user
    Add {
        /// User name, or NAME:PASSWORD
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Prompt for the password; with --interactive=false, the password is read from standard input
        #[arg(long, default_value_t = true, action = ArgAction::Set, num_args = 0..=1)]
        #[arg(require_equals = true, default_missing_value = "true")]
        interactive: bool,
        /// Password of the new user, instead of prompting for it
        #[arg(long, default_value = "", hide_default_value = true)]
        new_user_password: String,
        /// Create the user without a password; the user then authenticates with a client certificate
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user
    Delete {
        /// User name
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// Print a user's roles
    Get {
        /// User name
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Also print the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    List,
    /// Change a user's password
    Passwd {
        /// User name
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Prompt for the password; with --interactive=false, the password is read from standard input
        #[arg(long, default_value_t = true, action = ArgAction::Set, num_args = 0..=1)]
        #[arg(require_equals = true, default_missing_value = "true")]
        interactive: bool,
    },
    /// Grant a role to a user
    GrantRole {
        /// User name and role name
        #[arg(value_name = "USER ROLE")]
        args: Vec<String>,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// User name and role name
        #[arg(value_name = "USER ROLE")]
        args: Vec<String>,
    },
}

#[derive(Subcommand)]
pub enum Role {
    /// Create a role
    Add {
        /// Role name
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// Delete a role
    Delete {
        /// Role name
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// Print a role's permissions
    Get {
        /// Role name
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// List all roles
    List,
    /// Grant a role access to a key, or to the keys in the range [KEY, END)
    GrantPermission {
        /// Role name, type of access (read, write or readwrite), key, and optional range end
        #[arg(value_name = "ROLE TYPE KEY [END]")]
        args: Vec<ByteArg>,
        /// Apply to all keys with the prefix KEY
        #[arg(long)]
        prefix: bool,
        /// Apply to all keys greater than or equal to KEY, in byte order
        #[arg(long)]
        from_key: bool,
    },
    /// Revoke a role's access to a key, or to the keys in the range [KEY, END)
    RevokePermission {
        /// Role name, key, and optional range end
        #[arg(value_name = "ROLE KEY [END]")]
        args: Vec<ByteArg>,
        /// Apply to all keys with the prefix KEY
        #[arg(long)]
        prefix: bool,
        /// Apply to all keys greater than or equal to KEY, in byte order
        #[arg(long)]
        from_key: bool,
    },
}

fn one<'a>(args: &'a [String], usage: &str) -> Result<&'a String, Failure> {
    if let [one] = args { Ok(one) } else { Err(Failure::usage(usage)) }
}

fn two<'a>(args: &'a [String], usage: &str) -> Result<(&'a String, &'a String), Failure> {
    if let [a, b] = args { Ok((a, b)) } else { Err(Failure::usage(usage)) }
}

impl Auth {
    pub async fn run(self, ctl: &Ctl) -> CommandResult {
        let mut client = ctl.auth().await?;
        match self {
            Auth::Status => {
                let reply = client.auth_status(pb::AuthStatusRequest {}).await?.into_inner();
                return ctl.print(&Renderings::of(&reply, &|out| {
                    out.line(format_args!("Authentication Status: {}", reply.enabled));
                    out.line(format_args!("AuthRevision: {}", reply.auth_revision));
                }));
            }
            Auth::Disable => {
                client.auth_disable(pb::AuthDisableRequest {}).await?;
                say!("Authentication Disabled");
            }
            Auth::Enable => {
                // Afterwards, this connection may no longer list the keyspaces.
                let open = super::keyspaces::credentials::open_keyspaces(ctl.member().await?).await;
                enable(&mut client).await?;
                say!("Authentication Enabled");

                for name in open {
                    eprintln!(
                        "Warning: keyspace {name} stays open to every client. To close it, run `user \
                         add root` and then `auth enable`, both with --keyspace={name}"
                    );
                }
            }
        }
        Ok(())
    }
}

/// Enables authentication. If the root user lacks the root role, grants that role first.
async fn enable(client: &mut AuthClient<ClientChannel>) -> CommandResult {
    match client.auth_enable(pb::AuthEnableRequest {}).await {
        Ok(_) => return Ok(()),
        Err(status) if status.message().contains("root user does not have root role") => {}
        Err(status) => return Err(status.into()),
    }

    // Ignore a failure to add the root role: the role may already exist, even though the root user
    // does not have it.
    let _ = client.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await;

    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.user_grant_role(grant).await?;
    client.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Prompts twice for a new password. If not `interactive`, reads one line from standard input
/// instead.
fn new_password(name: &str, interactive: bool) -> Result<String, Failure> {
    if !interactive {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        return Ok(line.trim().to_string());
    }

    let ask = |prompt: String| {
        password::ask(&prompt, Input::Free)
            .map_err(|error| Failure::usage(format!("failed to ask password: {error}")))
    };
    let password = ask(format!("Password of {name}: "))?;
    if password.is_empty() {
        return Err(Failure::usage("empty password"));
    }

    let confirmation = ask(format!("Type password of {name} again for confirmation: "))?;
    if confirmation != password {
        return Err(Failure::usage("given passwords are different"));
    }
    Ok(password)
}

impl User {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        match self {
            User::Add { args, interactive, new_user_password, no_password } => {
                let argument = one(args, "user add command requires user name as its argument")?;
                let (name, password) = match argument.split_once(':') {
                    _ if *no_password => (argument.clone(), String::new()),
                    _ if !new_user_password.is_empty() => {
                        (argument.clone(), new_user_password.clone())
                    }
                    Some(("", _)) => return Err(Failure::usage("empty user name is not allowed")),
                    Some((name, password)) => (name.to_string(), password.to_string()),
                    None => (argument.clone(), new_password(argument, *interactive)?),
                };

                let request = pb::AuthUserAddRequest {
                    name: name.clone(),
                    password,
                    options: Some(UserAddOptions { no_password: *no_password }),
                    hashed_password: String::new(),
                };
                let reply = ctl.auth().await?.user_add(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("User {name} created"))
            }
            User::Delete { args } => {
                let name = one(args, "user delete command requires user name as its argument")?;
                let request = pb::AuthUserDeleteRequest { name: name.clone() };
                let reply = ctl.auth().await?.user_delete(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("User {name} deleted"))
            }
            User::Get { args, detail } => {
                let name = one(args, "user get command requires user name as its argument")?;
                let mut client = ctl.auth().await?;
                let request = pb::AuthUserGetRequest { name: name.clone() };
                let reply = client.user_get(request).await?.into_inner();

                if !detail {
                    return ctl.print(&Renderings::of(&reply, &|out| {
                        let roles: String =
                            reply.roles.iter().map(|role| format!(" {role}")).collect();
                        out.line(format_args!("User: {name}"));
                        out.line(format_args!("Roles:{roles}"));
                    }));
                }

                say!("User: {name}");
                for role in &reply.roles {
                    say!("");
                    get_role(ctl, &mut client, role).await?;
                }
                Ok(())
            }
            User::List => {
                let reply = ctl.auth().await?.user_list(pb::AuthUserListRequest {}).await?;
                let reply = reply.into_inner();
                ctl.print(&Renderings::of(&reply, &|out| {
                    reply.users.iter().for_each(|user| out.line(format_args!("{user}")));
                }))
            }
            User::Passwd { args, interactive } => {
                let name = one(args, "user passwd command requires user name as its argument")?;
                let request = pb::AuthUserChangePasswordRequest {
                    name: name.clone(),
                    password: new_password(name, *interactive)?,
                    hashed_password: String::new(),
                };
                let reply = ctl.auth().await?.user_change_password(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Password updated"))
            }
            User::GrantRole { args } => {
                let usage = "user grant command requires user name and role name as its argument";
                let (user, role) = two(args, usage)?;
                let request =
                    pb::AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
                let reply = ctl.auth().await?.user_grant_role(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Role {role} is granted to user {user}"))
            }
            User::RevokeRole { args } => {
                let usage = "user revoke-role requires user name and role name as its argument";
                let (user, role) = two(args, usage)?;
                let request =
                    pb::AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
                let reply = ctl.auth().await?.user_revoke_role(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Role {role} is revoked from user {user}"))
            }
        }
    }
}

impl Role {
    pub async fn run(&self, ctl: &Ctl) -> CommandResult {
        match self {
            Role::Add { args } => {
                let name = one(args, "role add command requires role name as its argument")?;
                let request = pb::AuthRoleAddRequest { name: name.clone() };
                let reply = ctl.auth().await?.role_add(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Role {name} created"))
            }
            Role::Delete { args } => {
                let role = one(args, "role delete command requires role name as its argument")?;
                let request = pb::AuthRoleDeleteRequest { role: role.clone() };
                let reply = ctl.auth().await?.role_delete(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Role {role} deleted"))
            }
            Role::Get { args } => {
                let role = one(args, "role get command requires role name as its argument")?;
                get_role(ctl, &mut ctl.auth().await?, role).await
            }
            Role::List => {
                let reply = ctl.auth().await?.role_list(pb::AuthRoleListRequest {}).await?;
                let reply = reply.into_inner();
                ctl.print(&Renderings {
                    fields: Some(&|out| {
                        out.header(&reply.header);
                        let quoted =
                            |role: &String| format!(" {}", go_quote::quote(role.as_bytes()));
                        let roles: String = reply.roles.iter().map(quoted).collect();
                        out.line(format_args!("\"Roles\" :{roles}"));
                    }),
                    ..Renderings::of(&reply, &|out| {
                        reply.roles.iter().for_each(|role| out.line(format_args!("{role}")));
                    })
                })
            }
            Role::GrantPermission { args, prefix, from_key } => {
                let usage = "role grant command requires role name, permission type, and key \
                             [endkey] as its argument";
                let (role, kind, range) = match &args[..] {
                    [role, kind, range @ ..] if !range.is_empty() => (role, kind, range),
                    _ => return Err(Failure::usage(usage)),
                };

                let perm_type = match kind.to_string().to_uppercase().as_str() {
                    "READ" => Type::Read,
                    "WRITE" => Type::Write,
                    "READWRITE" => Type::Readwrite,
                    _ => return Err(Failure::usage(format!("invalid permission type: {kind}"))),
                };
                let (key, range_end) = permitted(range, *prefix, *from_key)?;

                let perm = Some(Permission {
                    perm_type: perm_type as i32,
                    key: key.into(),
                    range_end: range_end.into(),
                });
                let request = pb::AuthRoleGrantPermissionRequest { name: role.to_string(), perm };
                let reply = ctl.auth().await?.role_grant_permission(request).await?.into_inner();
                ctl.print_ack(&reply, format_args!("Role {role} updated"))
            }
            Role::RevokePermission { args, prefix, from_key } => {
                let usage = "role revoke-permission command requires role name and key [endkey] \
                             as its argument";
                let (role, range) = match &args[..] {
                    [role, range @ ..] if !range.is_empty() => (role, range),
                    _ => return Err(Failure::usage(usage)),
                };
                let (key, end) = permitted(range, *prefix, *from_key)?;

                let request = pb::AuthRoleRevokePermissionRequest {
                    role: role.to_string(),
                    key: key.into(),
                    range_end: end.clone().into(),
                };
                let reply = ctl.auth().await?.role_revoke_permission(request).await?.into_inner();

                let key = &range[0];
                let what = match &end[..] {
                    [] => format!("key {key}"),
                    [0] => format!("range [{key}, <open ended>"),
                    end => format!("range [{key}, {})", String::from_utf8_lossy(end)),
                };
                ctl.print_ack(
                    &reply,
                    format_args!("Permission of {what} is revoked from role {role}"),
                )
            }
        }
    }
}

/// Returns the key and range end of a permission. The range end is empty for a single key.
fn permitted(
    args: &[ByteArg],
    prefix: bool,
    from_key: bool,
) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    if prefix && from_key {
        return Err(Failure::usage("--from-key and --prefix flags are mutually exclusive"));
    }

    // Keys cannot be empty, so start at the smallest possible key.
    let key = args[0].0.clone();
    if key.is_empty() {
        let end = if prefix || from_key { vec![0] } else { Vec::new() };
        return Ok((vec![0], end));
    }

    let end = match args.get(1) {
        Some(_) if prefix => {
            return Err(Failure::usage("unexpected endkey argument with --prefix flag"));
        }
        Some(_) if from_key => {
            return Err(Failure::usage("unexpected endkey argument with --from-key flag"));
        }
        Some(end) => end.0.clone(),
        None if prefix => prefix_end(&key),
        None if from_key => vec![0],
        None => Vec::new(),
    };
    Ok((key, end))
}

async fn get_role(ctl: &Ctl, client: &mut AuthClient<ClientChannel>, role: &str) -> CommandResult {
    let request = pb::AuthRoleGetRequest { role: role.to_string() };
    let reply = client.role_get(request).await?.into_inner();

    let granted = |out: &mut Printer, kinds: [Type; 2]| {
        for perm in &reply.perm {
            if !kinds.map(|kind| kind as i32).contains(&perm.perm_type) {
                continue;
            }

            let [key, end] =
                [&perm.key, &perm.range_end].map(|bytes| String::from_utf8_lossy(bytes));
            let is_prefix = !key.is_empty() && prefix_end(&perm.key)[..] == perm.range_end[..];
            let prefix = if is_prefix { format!(" (prefix {key})") } else { String::new() };

            match end.as_ref() {
                "" => out.line(format_args!("\t{key}")),
                "\0" => out.line(format_args!("\t[{key}, <open ended>{prefix}")),
                end => out.line(format_args!("\t[{key}, {end}){prefix}")),
            }
        }
    };

    // The root role has full access without any explicit permission.
    let is_all = role == "root" && reply.perm.is_empty();
    ctl.print(&Renderings {
        fields: Some(&|out| {
            out.header(&reply.header);
            for perm in &reply.perm {
                let kind = Type::try_from(perm.perm_type).unwrap_or_default();
                out.line(format_args!("\"PermType\" :  {}", kind.as_str_name()));
                out.quoted("Key", &perm.key);
                out.quoted("RangeEnd", &perm.range_end);
            }
        }),
        ..Renderings::of(&reply, &|out| {
            out.line(format_args!("Role {role}"));
            for (what, kind) in [("Read", Type::Read), ("Write", Type::Write)] {
                out.line(format_args!("KV {what}:"));
                if is_all {
                    out.line(format_args!("\t[, <open ended>"));
                } else {
                    granted(out, [kind, Type::Readwrite]);
                }
            }
        })
    })
}

impl Ctl {
    pub async fn auth(&self) -> Result<AuthClient<ClientChannel>, Failure> {
        Ok(AuthClient::new(self.member().await?))
    }
}
