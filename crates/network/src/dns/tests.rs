//! Tests against a DNS server whose zones fail in different ways.

use hickory_resolver::proto::{
    op::{Message, OpCode, ResponseCode},
    rr::{
        Name, Record,
        rdata::{A, NS},
    },
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UdpSocket},
};

use super::*;

/// Responds to a query according to the last label of its name.
fn respond(query: &[u8]) -> Vec<u8> {
    let query = Message::from_vec(query).unwrap();
    let asked = query.queries[0].clone();
    let (name, kind) = (asked.name().clone(), asked.query_type());
    let mut response = Message::response(query.metadata.id, OpCode::Query);
    response.add_query(asked);
    let zone = name.trim_to(1).to_ascii().to_lowercase();
    response.metadata.response_code = match (zone.as_str(), kind) {
        ("failing.", _) | ("ipv6-failing." | "gone-ipv6-failing.", RecordType::AAAA) => {
            ResponseCode::ServFail
        }
        ("refusing.", _) => ResponseCode::Refused,
        ("listed.", RecordType::A) => {
            let address = RData::A(A::new(127, 0, 0, 2));
            response.add_answer(Record::from_rdata(name, 30, address));
            ResponseCode::NoError
        }
        ("referring.", _) => {
            let server = RData::NS(NS(Name::from_ascii("ns.test.").unwrap()));
            response.add_authority(Record::from_rdata(Name::root(), 30, server));
            ResponseCode::NoError
        }
        ("empty." | "ipv6-failing." | "listed.", _) => ResponseCode::NoError,
        _ => ResponseCode::NXDomain,
    };
    response.to_vec().unwrap()
}

/// Starts the DNS server, and returns a resolver for it with the given `search` list.
async fn resolver(search: &str) -> Resolver {
    let (udp, tcp, address) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        if let Ok(udp) = UdpSocket::bind(address).await {
            break (udp, tcp, address);
        }
    };
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut query).await {
            let response = respond(&query[..length]);
            udp.send_to(&response, client).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            tokio::spawn(async move {
                while let Ok(length) = stream.read_u16().await {
                    let mut query = vec![0; length.into()];
                    stream.read_exact(&mut query).await.unwrap();
                    let response = respond(&query);
                    stream.write_u16(response.len() as u16).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            });
        }
    });
    let search = search.split(' ').map(|one| one.parse().unwrap());
    let config = ResolverConfig::from_parts(None, search.collect(), Vec::new());
    Resolver::with(config, ResolverOpts::default(), &[address]).unwrap()
}

fn is_denied(result: Result<Answer, LookupError>) -> bool {
    matches!(result, Err(LookupError::NoSuchName(_)))
}

#[tokio::test]
async fn a_host_is_missing_only_if_every_name_that_it_may_stand_for_is_denied() {
    for (search, host, is_missing) in [
        ("gone", "pay.gone", true),
        ("gone", "shop_pay.gone", true),
        ("gone empty", "pay", true),
        ("gone", "pay.gone-ipv6-failing", true),
        ("failing", "pay.gone.", true),
        ("gone", "pay.failing", false),
        ("gone", "pay.refusing", false),
        ("gone", "pay.referring", false),
        ("gone", "pay.ipv6-failing", false),
        ("failing gone", "pay", false),
        ("failing gone", "pay.eu", false),
        ("gone listed", "pay", false),
    ] {
        let resolver = resolver(search).await;
        let confirmed = resolver.confirm_no_address(host).await;
        assert_eq!(confirmed.is_ok(), is_missing, "{host}: {confirmed:?}");
        let found = resolver.addresses(host, 80).await;
        assert_eq!(is_denied(found), is_missing, "{host} in {search}");
    }
}

#[tokio::test]
async fn a_name_may_have_underscores() {
    let resolver = resolver("gone").await;
    let found = resolver.addresses("shop_pay.listed", 80).await.unwrap();
    assert_eq!(found.addresses, ["127.0.0.2:80".parse().unwrap()]);
    assert!(is_denied(resolver.service("_http._tcp.shop_pay").await));
}

#[tokio::test]
async fn an_srv_name_is_not_missing_while_a_search_domain_fails() {
    for (search, is_missing) in [("empty gone", true), ("failing gone", false)] {
        let found = resolver(search).await.service("_http._tcp.pay").await;
        assert_eq!(is_denied(found), is_missing, "{search}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_confirms_nothing() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::new(&[silent.local_addr().unwrap()]).unwrap();
    assert!(resolver.confirm_no_address("pay.test").await.is_err());
}

#[tokio::test]
async fn a_resolv_conf_without_servers_means_the_server_on_this_machine() {
    for (text, server, domains) in [
        ("", "127.0.0.1", 0),
        ("search a.test b.test", "127.0.0.1", 2),
        ("nameserver 127.0.0.53\nsearch a.test", "127.0.0.53", 1),
    ] {
        let (config, _) = *Resolver::of_resolv_conf(text).unwrap().records;
        let servers = Vec::from_iter(config.name_servers.iter().map(|one| one.ip.to_string()));
        assert_eq!(servers, [server]);
        assert_eq!(config.search.len(), domains);
    }
}
