//! Tests that a backend connection authenticated with NTLM or Negotiate is used only for the client
//! that authenticated it.

use super::{
    GET, OK,
    rig::{Rig, Scripted, Wire},
};

async fn exchange(client: &mut Wire, upstream: &mut Wire, request: &str) {
    client.write(request).await;
    upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
}

#[tokio::test]
async fn a_connection_that_carried_credentials_of_its_own_serves_nobody_else() {
    for scheme in ["NTLM", "Negotiate", "negotiate"] {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, "");
        let mut alice = rig.client().await;
        let mut bob = rig.client().await;
        let sign_in = GET.replace(
            "\r\n\r\n",
            &format!("\r\nauthorization: {scheme} YQ==\r\n\r\n"),
        );
        alice.write(&sign_in).await;
        let mut hers = backend.accept().await;
        hers.head().await;
        hers.write(OK).await;
        alice.until("ok").await;

        bob.write(GET).await;
        let mut anybodys = backend.accept().await;
        anybodys.head().await;
        anybodys.write(OK).await;
        bob.until("ok").await;

        // Alice keeps her backend connection even for requests without credentials, and Bob uses
        // the other one.
        exchange(&mut alice, &mut hers, &sign_in).await;
        exchange(&mut bob, &mut anybodys, GET).await;
        exchange(&mut alice, &mut hers, GET).await;
    }
}
