//! `/admin/join-tokens` and `/admin/join`: adds a machine to the cluster as a node. See decision 0023.
//!
//! The machine first receives its id and its files. It then starts its node, and requests promotion until the node has
//! caught up. Both requests can be repeated, but only by the machine that first used the token.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use tallykeep_api_types::bounds::{JOIN_SECRET_BYTES_MIN, JOIN_TOKEN_TTL_MS_DEFAULT};
use tallykeep_api_types::cluster::secret;
use tallykeep_api_types::{Change, JoinRequest, JoinResponse, JoinToken, JoinTokenResponse};
use tallykeep_api_types::{Disk, FindingKind, Member, NewJoinToken, Node, NodeAssignment, Role};
use tallykeep_machine::audit::signers::load_signers;
use tallykeep_machine::cluster::token::{JoinScope, TokenClaim, TokenPurpose};
use tallykeep_machine::{Operation, Outcome, Token};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_raft::bounds::NODES_MAX;
use tallykeep_runtime::background::blocking;
use tallykeep_tls::{Authority, Files, Fingerprint};

use super::tokens;
use crate::base::body::Payload;
use crate::base::error::{self, HttpResult};
use crate::base::response::json_response;
use crate::context::api::{Api, ApiState};
use crate::middleware::auth::{SharedFiles, add_audit_detail, set_audit_details};

/// Timeout for a connection to a joining machine, including the DNS lookup.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// `POST /admin/join-tokens`: creates a join token. Requires the operator's token.
pub(crate) async fn create_token(
    State(api): ApiState,
    headers: HeaderMap,
    body: Payload,
) -> HttpResult {
    set_audit_details(json!({}));
    let NewJoinToken { replaces, ttl_ms } = body.parse_strict()?;
    let ca_sha256 = read_ca_fingerprint(&api).await?;
    // A joining machine receives the CA's key, which grants more than the scope `admin`.
    if !api.guard.is_operator(&headers) {
        let message = "only the operator's token can create a join token";
        return Err(Error::new(Code::OperatorRequired, message).into());
    }
    read_shared_files(&api).await?;
    let members = current_members(&api).await?;
    require_member(&members, replaces)?;
    // The replaced node stops responding before the new node has received its last response.
    let rank = |member: &Member| {
        (Some(member.id) == replaces, member.standby, member.id != api.cluster.id())
    };
    let address = members.into_iter().min_by_key(rank).map(|member| member.http);

    let ttl_ms = ttl_ms.map_or(JOIN_TOKEN_TTL_MS_DEFAULT, |ttl_ms| ttl_ms.get());
    let expires_time = api.cluster.now_ms().saturating_add(ttl_ms);
    let id = tokens::new_id()?;
    let token = Token {
        name: format!("join-{}", hex::encode(id.0)),
        scopes: Scopes::JOIN,
        expires_ms: Some(expires_time),
        purpose: TokenPurpose::Join(Box::new(JoinScope {
            incarnation: incarnation(&api),
            ca_sha256,
            replaces,
            holder: None,
        })),
        ..Token::default()
    };
    set_audit_details(
        json!({"name": token.name, "replaces": replaces, "expiresTime": expires_time}),
    );
    let (_, secret) = tokens::store(&api, id, token).await?;
    let token = JoinToken { secret: secret.text().to_owned(), ca_sha256 }.to_string();
    let address = address.unwrap_or_default();
    Ok(json_response(&JoinTokenResponse { address, token, expires_time }))
}

/// `POST /admin/join`: binds the join token to the requesting machine, and returns the new node's id, settings and
/// files. The membership does not change.
pub(crate) async fn admit(State(api): ApiState, headers: HeaderMap, body: Payload) -> HttpResult {
    set_audit_details(json!({}));
    let request: JoinRequest = body.parse_strict()?;
    set_audit_details(json!({"http": request.http, "peer": request.peer}));
    // Read before the token is checked against the CA, so that a token of the old CA never obtains the new key.
    let files = read_shared_files(&api).await?;
    let JoinGrant { id, replaces, mut members } = redeem_token(&api, &headers, &request).await?;
    add_audit_detail("id", id.into());
    members.retain(|member| member.id != id && Some(member.id) != replaces);
    let settings = shared_files(&api)?.0.settings.clone();
    let assignment = NodeAssignment { id, incarnation: format!("{:032x}", incarnation(&api)) };
    Ok(json_response(&JoinResponse { assignment, members, settings, files }))
}

/// `POST /admin/join/promote`: adds the joining node to the cluster, makes it a voter unless it is a standby, and
/// removes the node that it replaces, if any.
pub(crate) async fn promote(State(api): ApiState, headers: HeaderMap, body: Payload) -> HttpResult {
    set_audit_details(json!({}));
    let request: JoinRequest = body.parse_strict()?;
    let JoinGrant { id, replaces, members } = redeem_token(&api, &headers, &request).await?;
    set_audit_details(json!({"id": id, "replaces": replaces}));
    let remove = replaces.map(|id| Change::Remove { id, force: false });
    // No address may occur twice.
    let has_address =
        members.iter().any(|old| Some(old.id) == replaces && shares_address(old, &request));
    let JoinRequest { http, peer, standby, .. } = request;
    tokio::try_join!(check_port(&http), check_port(&peer))?;
    if has_address && let Some(remove) = remove.clone() {
        api.cluster.change_membership(remove).await?;
    }
    let mut changed =
        api.cluster.change_membership(Change::Add { id, http, peer, standby }).await?;
    check_links(&api.cluster.cluster_status().await.nodes, id, replaces)?;
    if !standby {
        let promote = Change::Promote { id, instead_of: replaces, force: false };
        changed = api.cluster.change_membership(promote).await?;
    }
    // The replaced node is still a member if it had no vote.
    let is_left = changed.members.iter().any(|member| Some(member.id) == replaces);
    if is_left && let Some(remove) = remove {
        changed = api.cluster.change_membership(remove).await?;
    }
    Ok(json_response(&changed))
}

/// Checks that this node can connect to a joining machine at `address`.
async fn check_port(address: &str) -> Result<()> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map(drop).map_err(|error| {
        Error::new(Code::NodeUnreachable, format!("the cluster cannot reach {address} ({error})"))
    })
}

/// Checks that the new node `id` and each ready member reach each other. The link to the leader is enough to catch up,
/// but the node would be useless under another leader.
fn check_links(nodes: &[Node], id: u64, replaces: Option<u64>) -> Result<()> {
    let not_ready = || Error::new(Code::NotCaughtUp, format!("node {id} is not ready yet"));
    let new = nodes.iter().find(|node| node.member.id == id).ok_or_else(not_ready)?;
    let stays = |node: &&Node| node.member.id != id && Some(node.member.id) != replaces;
    let others = nodes.iter().filter(stays).filter(|node| node.ready);
    for (from, to) in others.flat_map(|other| [(other, new), (new, other)]) {
        // `reaches` omits the nodes that cannot store entries.
        let is_expected = to.role != Role::Joining && to.disk != Some(Disk::Full);
        if is_expected && from.reaches.as_ref().is_some_and(|ids| !ids.contains(&to.member.id)) {
            let Member { id, peer, .. } = &to.member;
            let message = format!("node {} cannot reach node {id} at {peer}", from.member.id);
            return Err(Error::new(Code::NodeUnreachable, message));
        }
    }
    if new.ready && new.role != Role::Joining { Ok(()) } else { Err(not_ready()) }
}

/// The result of redeeming a join token: the new node's id, the node that it replaces, and the current members.
struct JoinGrant {
    id: u64,
    replaces: Option<u64>,
    members: Vec<Member>,
}

/// Validates that the joining machine can be admitted, and binds the request's join token to that machine.
async fn redeem_token(api: &Api, headers: &HeaderMap, request: &JoinRequest) -> Result<JoinGrant> {
    let (token, JoinScope { incarnation: made_in, ca_sha256, replaces, holder }) = api
        .guard
        .join_token(headers)
        .ok_or_else(|| Error::new(Code::ScopeMissing, "only a join token lets a machine join"))?;
    validate_request(request).map_err(Error::invalid_field)?;
    let sha256 = secret::sha256(&request.secret);
    let is_of_another = holder.is_some_and(|holder| !secret::hashes_equal(&holder.sha256, &sha256));
    if is_of_another || made_in != incarnation(api) || ca_sha256 != read_ca_fingerprint(api).await?
    {
        return Err(Code::TokenUsed.into());
    }
    let asked = request.assignment.as_ref().map(|node| node.id);
    let own = holder.map(|holder| holder.node).or(asked);
    let is_of_this = |node: &NodeAssignment| {
        own == Some(node.id) && u128::from_str_radix(&node.incarnation, 16) == Ok(made_in)
    };
    if !request.assignment.as_ref().is_none_or(is_of_this) {
        let message = "an unfinished join has set this machine up for another cluster: stop its node, and move its \
            configuration's directory and its data away";
        return Err(Error::new(Code::NodeNotEmpty, message));
    }
    let members = current_members(api).await?;
    let removed = api.cluster.removed_ids();
    if let Some(id) = own.filter(|id| removed.contains(id)) {
        let message = format!(
            "this machine was node {id}, which was removed: stop its node, move its configuration's directory and its \
             data away, and join with a new token"
        );
        return Err(Error::new(Code::NodeRemoved, message));
    }
    // On a repeated request, the token's holder may already have removed the replaced node.
    if own.is_none() {
        require_member(&members, replaces)?;
    }
    let replaced = members.iter().find(|member| Some(member.id) == replaces);
    if let Some(Member { id, standby, .. }) = replaced.filter(|it| it.standby != request.standby) {
        let message = match standby {
            true => format!("the token replaces node {id}, which is a standby: add --standby"),
            false => format!(
                "the token replaces node {id}, which is not a standby: omit --standby, or use a token without --replace"
            ),
        };
        return Err(Error::new(Code::StandbyMismatch, message));
    }
    let others = || members.iter().filter(|it| Some(it.id) != own && Some(it.id) != replaces);
    if let Some(Member { id, peer, .. }) = others().find(|it| shares_address(it, request)) {
        let message = format!(
            "node {id} at {peer} is already a member. To replace it, get a token from `tallykeep members join-token \
             --replace {id}`"
        );
        return Err(Error::new(Code::AlreadyMember, message));
    }
    if members.iter().filter(|it| Some(it.id) != own).count() >= NODES_MAX {
        let message = format!("a cluster has at most {NODES_MAX} nodes");
        return Err(Error::new(Code::TooManyNodes, message));
    }
    // The nodes of earlier incarnations have left their keys.
    let enrolled = api.cluster.read(load_signers).await?.nodes.into_keys().chain(removed);
    let known_max = enrolled.chain(members.iter().map(|member| member.id)).max().unwrap_or(0);
    let claim = TokenClaim { token, sha256, node: asked, known_max };
    match api.proposer.execute(None, Operation::ClaimToken(claim)).await?.outcome {
        Outcome::TokenClaimed { node } if Some(node) != replaces => {
            // So that a repeated request finds the holder.
            api.guard.refresh_tokens().await?;
            Ok(JoinGrant { id: node, replaces, members })
        }
        Outcome::TokenClaimed { .. } => Err(Error::new(
            Code::AlreadyMember,
            "this machine is the node that the token replaces: use a token without --replace",
        )),
        other => Err(error::from_outcome(&other)),
    }
}

fn require_member(members: &[Member], id: Option<u64>) -> Result<()> {
    let is_unknown = |id: &u64| members.iter().all(|member| member.id != *id);
    let Some(id) = id.filter(is_unknown) else { return Ok(()) };
    Err(Error::new(
        Code::NotAMember,
        format!("node {id} is not a member, so it cannot be replaced"),
    ))
}

fn validate_request(
    JoinRequest { secret, assignment, http, peer, standby }: &JoinRequest,
) -> std::result::Result<(), String> {
    if secret.len() < JOIN_SECRET_BYTES_MIN {
        return Err(format!("secret must have at least {JOIN_SECRET_BYTES_MIN} bytes"));
    }
    let id = assignment.as_ref().map_or(1, |node| node.id);
    let http = http.clone();
    let peer = peer.clone();
    tallykeep_raft::check_change(&Change::Add { id, http, peer, standby: *standby })
}

/// Returns the files that this node sends to joining nodes, and the files of its CA.
pub(super) fn shared_files(api: &Api) -> Result<(&SharedFiles, Files)> {
    let ca = api.monitored.client_tls.as_ref().and_then(|clients| clients.ca_files());
    api.guard.shared.as_ref().zip(ca).ok_or_else(|| {
        let message = "machines can join only through a node with [auth] and [tls.ca]: see \
            `tallykeep members add --help` instead";
        Error::new(Code::CannotJoin, message)
    })
}

/// Reads the files that a joining machine receives, and returns their contents by name.
async fn read_shared_files(api: &Api) -> Result<BTreeMap<String, String>> {
    let shared = shared_files(api)?.0.clone();
    let read = blocking(move || shared.read()).await;
    let advice = FindingKind::FileUnreadable.to_finding(None, String::new()).advice;
    read.map_err(|error| Error::new(Code::CannotJoin, format!("{error}: {advice}")))
}

/// Returns the fingerprint of the CA whose key is on disk now. Joining nodes receive that key, even in the seconds
/// before the listeners load it.
async fn read_ca_fingerprint(api: &Api) -> Result<Fingerprint> {
    let files = shared_files(api)?.1;
    let now_ms = api.cluster.now_ms();
    let ca = blocking(move || Authority::load(&files, now_ms).map_err(io::Error::other)).await;
    ca.map(|ca| ca.fingerprint()).map_err(|error| Error::new(Code::CannotJoin, error.to_string()))
}

/// Returns the cluster's members, reflecting all acknowledged changes.
async fn current_members(api: &Api) -> Result<Vec<Member>> {
    api.cluster.read(|_| Ok(())).await?;
    Ok(api.cluster.describe_members())
}

fn incarnation(api: &Api) -> u128 {
    api.cluster.identity().incarnation().map_or(0, u128::from)
}

fn shares_address(member: &Member, request: &JoinRequest) -> bool {
    [&member.http, &member.peer].iter().any(|it| **it == request.http || **it == request.peer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, role: Role, reaches: &[u64]) -> Node {
        let is_up = role != Role::Unreachable;
        Node {
            member: Member {
                id,
                voter: id != 3,
                standby: false,
                http: format!("h:{id}"),
                peer: format!("p:{id}"),
            },
            role,
            last_log: None,
            applied: None,
            ready: is_up && role != Role::Joining,
            disk: None,
            disk_hangs: None,
            sync_wait_ms: None,
            took_over: None,
            snapshot_missing_bytes: None,
            reaches: is_up.then(|| reaches.to_vec()),
            release: None,
            version_max: None,
            starts: None,
            committed: None,
            lag_ms: None,
        }
    }

    #[test]
    fn joining_requires_two_way_connectivity_with_every_live_member() {
        use Role::{Follower, Joining, Leader, Learner, Unreachable};
        let check = |second, new, replaces| {
            let nodes = [node(1, Leader, &[2, 3]), second, new];
            check_links(&nodes, 3, replaces).err().map(|error| error.message).unwrap_or_default()
        };
        let linked = || node(2, Follower, &[1, 3]);
        let cut = || node(2, Follower, &[1]);
        assert_eq!(check(linked(), node(3, Learner, &[1, 2]), None), "");
        assert_eq!(
            check(cut(), node(3, Learner, &[1, 2]), None),
            "node 2 cannot reach node 3 at p:3"
        );
        assert_eq!(
            check(linked(), node(3, Joining, &[1]), None),
            "node 3 cannot reach node 2 at p:2"
        );
        assert_eq!(check(cut(), node(3, Joining, &[1, 2]), None), "node 3 is not ready yet");
        assert_eq!(check(cut(), node(3, Learner, &[1]), Some(2)), "");
        assert_eq!(check(node(2, Unreachable, &[]), node(3, Learner, &[1]), None), "");
    }
}
