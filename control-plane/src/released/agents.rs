//! The released items of `control_plane::agents`.

pub use crate::state::sessions::{
    AgentIdentity as Identity, DeliveryStatus as Told, Duplicate, GRANTS_WAITING, KNOWN_FOR,
    SILENCE, Session, Sessions as Agents, TrialGrant as Grant,
};

pub mod accept {
    pub use crate::api::listener::{Connection, accept};
}

pub mod adoption {
    use std::sync::Arc;

    use breaker_core::AgentId;

    use crate::{
        plane::Plane, recovery::adoption, state::agent_copies::gathering::AgentDecisions,
        store::Identity,
    };

    pub use crate::state::agent_copies::{AgentCopies as Held, safe};

    pub mod gathering {
        pub use crate::state::agent_copies::gathering::{AgentDecisions as Brought, Gathering};
    }

    pub async fn adopt(plane: &Plane, identity: &Identity) {
        adoption::adopt(plane, identity).await;
    }

    pub async fn identify(plane: &Plane, decide: bool) -> Option<Arc<Identity>> {
        adoption::identify(plane, decide).await
    }

    pub async fn take(plane: &Plane, agent: &AgentId, brought: AgentDecisions) {
        adoption::take(plane, agent, brought).await;
    }
}

pub mod stream {
    use std::sync::Arc;

    use tokio_stream::wrappers::ReceiverStream;
    use tonic::{Response, Status, Streaming};

    use crate::{
        agent_streams::{
            connection,
            grpc::{Inbound, Outbound},
        },
        plane::Plane,
    };

    pub use crate::agent_streams::handshake::rate_limit::HelloLimit;

    pub mod asking {
        pub use crate::{
            aggregation::report_requests::ReportRequester as Asked,
            state::sessions::report_now::ReportNowOutbox as Slot,
        };
    }

    pub mod pace {
        pub use breaker_core::report_requests::pace::hot_reports;
    }

    pub async fn connect(
        plane: Arc<Plane>,
        inbound: Streaming<Inbound>,
    ) -> Result<Response<ReceiverStream<Outbound>>, Status> {
        connection::connect(plane, inbound).await
    }
}

pub mod table {
    pub use crate::decisions::published::{Changes, Position, PublishedDecisions as Table};
}

pub mod wire {
    pub use crate::{
        agent_streams::grpc::{CONNECT, Inbound, Outbound, REPORT_LIMIT},
        api::agent_service::AgentServer,
    };
}
