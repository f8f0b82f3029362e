//! Writes all objects of a resource again, so that they are stored in the current version and with the current key
//! (kube-controller-manager: `storage-version-migrator-controller`).
//!
//! A patch without changes makes the API server store an object again if its stored form is outdated. After an error or a
//! change of the leader a migration starts from the beginning.

use crate::Context;
use crate::discover;
use crate::objects::{created, ignore_gone_or_changed, name};
use api_client::errors::{is_denied_by_webhook, is_too_large};
use api_client::worker::{self, Next};
use api_client::{Key, Queue, lists};
use jiff::Timestamp;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ListMeta, Time};
use kube::api::{DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, Status};
use kube::{Api, Client, Error};
use serde_json::json;
use std::time::Duration;

const NAME: &str = "storage-version-migrator-controller";
const PAGE_OBJECTS: u32 = 500;
/// A resource may be missing from discovery for this long after the creation of a migration, since its CRD may be new.
const DISCOVERY_WAIT_SECONDS: i64 = 60;
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

pub fn start(context: &Context) {
    let queue = Queue::new("storage_version_migrator");
    let (keys, migrations, client) = (queue.clone(), context.informers.migrations.clone(), (context.client_for)(NAME));
    migrations.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    worker::start(&queue, 1, &context.supervisor, move |key| {
        let (client, migration) = (client.clone(), migrations.index().get(&key));
        async move {
            match migration
                .filter(|migration| !has_condition(migration, "Succeeded") && !has_condition(migration, "Failed"))
            {
                Some(migration) => Migration { client, object: migration.as_ref().clone() }.run().await,
                None => Ok(Next::Wait),
            }
        }
    });
}

struct Migration {
    client: Client,
    object: StorageVersionMigration,
}

impl Migration {
    async fn run(mut self) -> Result<Next, Error> {
        let wanted = self.object.spec.clone().unwrap_or_default().resource;
        let mut kinds = discover::kinds(&self.client).await?.into_iter();
        let failure = match kinds
            .find(|kind| kind.resource.group == wanted.group && kind.resource.plural == wanted.resource)
        {
            Some(kind) if kind.supports("list") && kind.supports("patch") => match self.migrate(&kind.resource).await {
                Ok(()) => None,
                Err(Error::Api(status)) if matches!(status.code, 400 | 403 | 405 | 413 | 422) => Some(status.message),
                Err(Error::Api(status)) if matches!(status.code, 404 | 409) && is_denied_by_webhook(&status) => {
                    Some(status.message)
                }
                Err(error) => return Err(error),
            },
            Some(_) => Some("the resource does not support list and patch".to_owned()),
            None if Timestamp::now().duration_since(created(&self.object.metadata)).as_secs()
                < DISCOVERY_WAIT_SECONDS =>
            {
                return Ok(Next::After(DISCOVERY_INTERVAL));
            }
            None => Some("resource does not exist in discovery".to_owned()),
        };
        let type_ = if failure.is_some() { "Failed" } else { "Succeeded" };
        self.set_condition(type_, &format!("StorageVersionMigration{type_}"), failure.unwrap_or_default()).await?;
        Ok(Next::Wait)
    }

    async fn migrate(&mut self, kind: &ApiResource) -> Result<(), Error> {
        let definition_kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
        let definitions = self.api(&ApiResource::from_gvk(&definition_kind), None);
        let definition = match definitions.get(&format!("{}.{}", kind.plural, kind.group)).await {
            Err(Error::Api(status)) if status.code == 404 => None,
            found => Some(found?),
        };
        let mut page = ListParams::default().limit(PAGE_OBJECTS);
        let mut too_large = None;
        loop {
            let (objects, list) = read_page(&self.api(kind, None), &page).await?;
            let status = self.object.status.get_or_insert_default();
            status.resource_version = status.resource_version.take().or(list.resource_version);
            // This fails if the migration was deleted, or has ended without the informer showing it yet.
            self.set_condition("Running", "StorageVersionMigrationInProgress", String::new()).await?;
            for (key, version) in objects {
                // An object that another client has written since the list is migrated already.
                let patch = Patch::Merge(json!({ "metadata": { "resourceVersion": version } }));
                let api = self.api(kind, Some(key.namespace.as_str()).filter(|namespace| !namespace.is_empty()));
                match api.patch_metadata(&key.name, &PatchParams::default(), &patch).await {
                    // Encryption makes objects larger. A retry would fail again, and never reach the later objects.
                    Err(Error::Api(status)) if is_too_large(&status) => too_large = too_large.or(Some(key)),
                    patched => ignore_gone_or_changed(patched)?,
                }
            }
            page.continue_token = list.continue_.filter(|token| !token.is_empty());
            if page.continue_token.is_none() {
                break;
            }
        }
        if let Some(key) = too_large {
            let message = format!("some objects are too large to be stored again; the first one is {key}");
            return Err(Error::Api(Status::failure(&message, "RequestEntityTooLarge").with_code(413).boxed()));
        }
        let Some(DynamicObject { metadata, data, .. }) = definition else { return Ok(()) };
        let versions = data["spec"]["versions"].as_array().into_iter().flatten();
        let stored: Vec<_> =
            versions.filter(|version| version["storage"] == true).map(|version| &version["name"]).collect();
        // If the CRD has changed meanwhile, objects may be stored in two versions. The conflict repeats the migration.
        let patch = json!({ "metadata": { "resourceVersion": metadata.resource_version }, "status": { "storedVersions": stored } });
        definitions.patch_status(name(&metadata), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    /// Sets a condition to true and writes the status. `Succeeded` and `Failed` set `Running` to false.
    async fn set_condition(&mut self, type_: &str, reason: &str, message: String) -> Result<(), Error> {
        if !has_condition(&self.object, type_) {
            let conditions = self.object.status.get_or_insert_default().conditions.get_or_insert_default();
            conditions.retain(|condition| condition.type_ != type_);
            for running in conditions.iter_mut().filter(|condition| condition.type_ == "Running") {
                (running.status, running.last_transition_time) = ("False".to_owned(), Time(Timestamp::now()));
            }
            conditions.push(Condition {
                type_: type_.to_owned(),
                status: "True".to_owned(),
                reason: reason.to_owned(),
                message,
                last_transition_time: Time(Timestamp::now()),
                observed_generation: None,
            });
        }
        let api: Api<StorageVersionMigration> = Api::all(self.client.clone());
        self.object = api.replace_status(name(&self.object.metadata), &PostParams::default(), &self.object).await?;
        Ok(())
    }

    fn api(&self, kind: &ApiResource, namespace: Option<&str>) -> Api<DynamicObject> {
        match namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, kind),
            None => Api::all_with(self.client.clone(), kind),
        }
    }
}

/// Reads a page of a list, at the current revision if that of the earlier pages was compacted. Objects that have changed since then
/// are migrated already, and a long migration that began again would never end.
async fn read_page(
    api: &Api<DynamicObject>,
    page: &ListParams,
) -> Result<(Vec<(Key, Option<String>)>, ListMeta), Error> {
    match lists::versions(api, page).await {
        Err(Error::Api(status)) if status.code == 410 => {
            let token = status.metadata.as_ref().and_then(|metadata| metadata.continue_.clone());
            let token = token.ok_or(Error::Api(status))?;
            lists::versions(api, &page.clone().continue_token(&token)).await
        }
        outcome => outcome,
    }
}

fn has_condition(migration: &StorageVersionMigration, type_: &str) -> bool {
    let mut conditions = migration.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == type_ && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{client_with, typed};
    use api_client::testing::Server;
    use k8s_openapi::api::core::v1::Secret;
    use kube::client::Body;
    use tower::ServiceExt;

    const MIGRATION: &str = "/apis/storagemigration.k8s.io/v1/storageversionmigrations/m";

    #[tokio::test]
    async fn an_object_that_is_too_large_does_not_stop_the_migration_of_others() {
        let server = Server::with([(MIGRATION, json!({"metadata": {"name": "m"}}))]);
        for name in ["large", "small"] {
            server.put(&format!("/api/v1/secrets/{name}"), json!({"metadata": {"namespace": "a", "name": name}}));
        }
        let own = server.clone();
        let client = client_with(&server, move |_, path| own.fail_requests(path.ends_with("/large").then_some(413)));
        let mut migration = Migration { client, object: typed(server.get(MIGRATION).unwrap()) };
        let error = migration.migrate(&ApiResource::erase::<Secret>(&())).await.unwrap_err();
        assert_eq!(server.writes().last().unwrap(), "PATCH /api/v1/namespaces/a/secrets/small");
        assert!(error.to_string().contains("a/large"), "{error}");
    }

    #[tokio::test]
    async fn a_migration_continues_after_its_list_has_expired() {
        let server = Server::with([(MIGRATION, json!({"metadata": {"name": "m"}}))]);
        let page = |name, token| json!({"metadata": {"continue": token}, "items": [{"metadata": {"namespace": "a", "name": name}}]});
        let service = server.service();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let service = service.clone();
            async move {
                let (code, body) = match request.uri().query().unwrap_or_default() {
                    _ if request.uri().path() != "/api/v1/secrets" => return service.oneshot(request).await,
                    query if query.contains("continue=old") => {
                        (410, json!({"code": 410, "metadata": {"continue": "new"}}))
                    }
                    query if query.contains("continue=new") => (200, page("second", "")),
                    _ => (200, page("first", "old")),
                };
                Ok(http::Response::builder().status(code).body(Body::from(serde_json::to_vec(&body)?))?)
            }
        });
        let mut migration =
            Migration { client: Client::new(service, "a"), object: typed(server.get(MIGRATION).unwrap()) };
        migration.migrate(&ApiResource::erase::<Secret>(&())).await.unwrap();
        let patches = Vec::from_iter(server.writes().into_iter().filter(|write| write.starts_with("PATCH")));
        assert_eq!(patches, ["first", "second"].map(|name| format!("PATCH /api/v1/namespaces/a/secrets/{name}")));
    }

    #[tokio::test]
    async fn a_migration_fails_if_a_webhook_denies_a_write_with_404_or_409() {
        for code in [404, 409] {
            let kind = json!({"resource": "secrets", "verbs": ["list", "patch"]});
            let server = Server::with([
                ("/api", json!({"items": [{"versions": [{"version": "v1", "resources": [kind]}]}]})),
                ("/apis", json!({"items": []})),
                ("/api/v1/secrets/s", json!({"metadata": {"namespace": "a", "name": "s"}})),
                (
                    MIGRATION,
                    json!({"metadata": {"name": "m"}, "spec": {"resource": {"group": "", "resource": "secrets"}}}),
                ),
            ]);
            let service = server.service();
            let service = tower::service_fn(move |request: http::Request<Body>| {
                let service = service.clone();
                async move {
                    if request.method() != "PATCH" {
                        return service.oneshot(request).await;
                    }
                    let status = json!({"code": code, "message": r#"admission webhook "w" denied the request"#});
                    Ok(http::Response::builder().status(code).body(Body::from(serde_json::to_vec(&status)?))?)
                }
            });
            let stored = || typed(server.get(MIGRATION).unwrap());
            Migration { client: Client::new(service, "a"), object: stored() }.run().await.unwrap();
            assert!(has_condition(&stored(), "Failed"), "{code}");
        }
    }
}
