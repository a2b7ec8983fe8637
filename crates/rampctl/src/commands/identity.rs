//! Implements the commands that manage access: join tokens, access tokens, CA rotation and login.

use std::{
    fmt::Display,
    path::Path,
    time::{Duration, SystemTime},
};

use identity::{AUTHORITY_KEY, Authority, Claims, Folder, Holder, PersonToken, Role, rotation};
use prost_types::Timestamp;
use rampmeter_api::v1::{
    CreateJoinTokenRequest, CreateOwnerTokenRequest, CreateTokenRequest, GetCallerRequest,
    GetCallerResponse, ListOwnersRequest, ListTokensRequest,
};

use super::Io;
use crate::{
    cli::{Authority as Step, Join, Output, Proof, Token},
    client::Client,
    failure::Failure,
    login::Login,
    user::user_name,
    view::access,
    words,
};

/// The `--state-dir` value in the agent command that `rampctl join create` prints. An agent keeps
/// its certificate in the `pki` subdirectory of its state directory. The value is not plain
/// `/var/lib/rampmeter`, because a control plane on the same machine usually uses
/// `/var/lib/rampmeter/pki` itself.
const STATE_DIR: &str = "/var/lib/rampmeter/agent";

/// The lifetime of the in-memory token that `--local-pki` creates. It is long enough to keep
/// `rampctl top` open for an on-call shift.
const LOCAL_FOR: Duration = Duration::from_hours(12);

pub(super) async fn join(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    Join::Create { pop, ttl, uses, by }: Join,
) -> Result<(), Failure> {
    let request = client.request(CreateJoinTokenRequest {
        pop,
        expires_in: ttl.try_into().ok(),
        uses: uses.unwrap_or(0),
        reason: by.reason.unwrap_or_default(),
        actor: client.actor(by.actor),
    });
    let mut answer = client.answer(client.identity().create_join_token(request).await)?;
    let is_known = !answer.addresses.is_empty();
    if !is_known {
        answer.addresses = client.hosts();
    }
    let until = words::clock(answer.expire_time);
    io.answer(output, &answer, |answer, _| {
        let hosts = answer.addresses.join(",");
        format!(
            "gateway-agent --join {}@{hosts} --state-dir {STATE_DIR}\n",
            answer.token
        )
    })?;
    if matches!(output, Output::Table) {
        writeln!(
            io.notes,
            "Run this command at the new POP before {until} UTC. Once the agent has joined, the \
             same command restarts it, even after that time."
        )?;
        if !is_known {
            writeln!(
                io.notes,
                "Check that agents can reach a control plane at the address after the @. To set \
                 this address, start the control plane with --advertise HOST:PORT."
            )?;
        }
    }
    Ok(())
}

pub(super) async fn token(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    command: Token,
) -> Result<(), Failure> {
    let Token::Create {
        name,
        role,
        ttl,
        owners,
        by,
        ..
    } = command
    else {
        let request = client.request(ListTokensRequest::default());
        let answer = client.answer(client.tokens().list_tokens(request).await)?;
        return io.answer(output, &answer, access::tokens);
    };
    let request = client.request(CreateTokenRequest {
        name,
        role: Role::from(role).to_string(),
        expires_in: ttl.try_into().ok(),
        reason: by.reason.unwrap_or_default(),
        actor: client.actor(by.actor),
    });
    let answer = if owners.is_empty() {
        client.answer(client.identity().create_token(request).await)?
    } else {
        let request = request.map(|token| CreateOwnerTokenRequest {
            token: Some(token),
            owners,
        });
        client.answer(client.owner_tokens().create_owner_token(request).await)?
    };
    io.answer(output, &answer, |answer, _| format!("{}\n", answer.token))?;
    match output {
        Output::Table => describe_token(io, &answer.id, answer.expire_time),
        Output::Json => Ok(()),
    }
}

fn describe_token(io: &mut Io<'_>, id: &str, until: Option<Timestamp>) -> Result<(), Failure> {
    let until = words::clock(until);
    writeln!(
        io.notes,
        "Token {id}, valid until {until} UTC. Save it now: it will not be shown again."
    )?;
    Ok(())
}

/// Creates an access token, signs it with the CA files in the directory `pki`, and prints it. No
/// control plane is contacted.
pub(super) fn sign_token(
    io: &mut Io<'_>,
    pki: &Path,
    name: &str,
    role: Role,
    owners: &[String],
    ttl: Duration,
) -> Result<(), Failure> {
    let authority = open_authority(pki)?;
    let until = SystemTime::now() + ttl;
    let token = PersonToken::new(name, role, until);
    let holder = token.holder().to_string().parse::<Holder>();
    holder.map_err(|why| refused(&why))?;
    let signed = token
        .clone()
        .sign_for(owners, &authority)
        .map_err(|why| refused(&why))?;
    io.print(&format!("{signed}\n"))?;
    describe_token(io, &token.id, Some(until.into()))
}

/// Fills `proof` with admin credentials from the `--local-pki` directory. If the directory has the
/// CA's key, signs a temporary token. Without that key, uses the control plane's own certificate
/// from the directory. Does nothing if the user gave a token or certificate.
pub(super) fn use_local_pki(proof: &mut Proof) -> Result<(), Failure> {
    let has_proof = proof.token.is_some() || proof.cert.is_some();
    let Some(pki) = proof.local_pki.as_ref().filter(|_| !has_proof) else {
        return Ok(());
    };
    let [authorities, certificate, key] = Folder::at(pki).names().map(|name| pki.join(name));
    match open_authority(pki) {
        Ok(authority) => {
            let name = user_name().replace(
                |c: char| !c.is_ascii_alphanumeric() && !"_.@".contains(c),
                "-",
            );
            let token = PersonToken::new(&name, Role::Admin, SystemTime::now() + LOCAL_FOR);
            proof.token = Some(
                token
                    .sign(&authority)
                    .map_err(|why| refused(&why))?
                    .to_string(),
            );
        }
        Err(_) if certificate.exists() => (proof.cert, proof.key) = (Some(certificate), Some(key)),
        Err(failure) => return Err(failure),
    }
    proof.ca = Some(authorities);
    Ok(())
}

fn open_authority(pki: &Path) -> Result<Authority, Failure> {
    let read = |name: &str| {
        let path = pki.join(name);
        bounded_files::read_to_string(&path, bounded_files::MAX_PEM_BYTES).map_err(|error| {
            Failure::File {
                path: path.display().to_string(),
                reason: error.to_string(),
            }
        })
    };
    let [authorities, ..] = Folder::at(pki).names();
    Authority::open(&read(authorities)?, &read(AUTHORITY_KEY)?).map_err(|why| refused(&why))
}

fn refused(why: &dyn Display) -> Failure {
    Failure::Refused(why.to_string())
}

/// Runs one step of a CA rotation. Only the files in the PKI directory change, and no control plane
/// is contacted.
pub(super) fn replace_authority(io: &mut Io<'_>, step: &Step) -> Result<(), Failure> {
    let (pki, run, then): (_, fn(&Folder) -> _, _) = match step {
        Step::Prepare { pki } => (
            pki,
            rotation::prepare,
            "The new CA is trusted, but does not sign anything yet. Copy the directory to every \
             control plane. When each has logged \"loaded new certificates\", run `rampctl \
             authority switch` with the same directory.",
        ),
        Step::Switch { pki } => (
            pki,
            rotation::switch,
            "The new CA is now used for signing. Copy the directory to every control plane; \
             agents renew their certificates within a minute. Issue new tokens to people and \
             scripts, because finishing the rotation invalidates the old tokens. Then run \
             `rampctl authority finish` with the same directory.",
        ),
        Step::Finish { pki } => (
            pki,
            rotation::finish,
            "Only the new CA is trusted now. Copy the directory to every control plane.",
        ),
    };
    let done = Folder::open(pki)
        .map_err(Into::into)
        .and_then(|folder| run(&folder));
    let roots = done.map_err(|error| Failure::Refused(error.to_string()))?;
    io.print(&format!("trusted CAs: {}\n", roots.fingerprints()))?;
    writeln!(io.notes, "{then}")?;
    Ok(())
}

async fn caller(client: &Client) -> Result<GetCallerResponse, Failure> {
    let request = client.request(GetCallerRequest {});
    client.answer(client.identity().get_caller(request).await)
}

pub(super) async fn whoami(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let who = caller(client).await?;
    let roles = owner_roles(client).await;
    io.answer(output, &who, |who, eye| access::caller(who, eye) + &roles)
}

/// Returns one line of text for each team that owns services and in which the user has a role.
async fn owner_roles(client: &Client) -> String {
    let answer = client
        .configs()
        .list_owners(client.request(ListOwnersRequest::default()))
        .await;
    let owners = answer
        .into_iter()
        .flat_map(|answer| answer.into_inner().owners)
        .filter(|owner| !owner.role.is_empty());
    owners
        .map(|owner| format!("{} for the services of {}\n", owner.role, owner.name))
        .collect()
}

pub(super) async fn login(client: &Client, io: &mut Io<'_>, login: Login) -> Result<(), Failure> {
    let who = caller(client).await?;
    if who.name.is_empty() {
        let why = "the control plane does not accept tokens at this address: check that it was started \
             with --pki";
        return Err(Failure::Refused(why.to_owned()));
    }
    let path = login.keep()?;
    let text = access::caller(&who, io.eye()) + &owner_roles(client).await;
    io.print(&text)?;
    writeln!(io.notes, "Saved the token in {}.", path.display())?;
    Ok(())
}
