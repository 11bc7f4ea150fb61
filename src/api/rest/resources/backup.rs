//! Exports and imports of definitions and messages, from which a client builds a backup.

use poem_openapi::OpenApi;
use tertulia_api_common::auth::{AdminAuth, Auth};
use tertulia_api_common::body::{EmptyResponse, JsonBody, JsonResponse};
use tertulia_api_common::dto::backup::{
    DefinitionsExport, DefinitionsImportRequest, ExportedDefinitions, ExportedMessage,
    MessagesExport, MessagesImportRequest, stream_name,
};
use tertulia_api_common::dto::problem::Problem;
use tertulia_api_types::backup::{DefinitionsExportRequest, MessagesExportRequest};
use tertulia_broker::backup::ImportOptions;

/// Handlers for `/definitions` and `/backup`.
pub struct BackupRoutes;

#[OpenApi(prefix_path = "/v1")]
impl BackupRoutes {
    /// Export a page of definitions
    #[oai(path = "/definitions/exports", method = "post", operation_id = "export_definitions")]
    async fn export_definitions(
        &self,
        auth: Auth,
        JsonBody(body): JsonBody<DefinitionsExportRequest>,
    ) -> Result<JsonResponse<DefinitionsExport>, Problem> {
        let backups = &auth.app.broker.backups;
        let cursor = body.cursor.as_deref();
        let with_credentials = body.include_credentials == Some(true);
        let (definitions, next_cursor) =
            backups.export_definitions(&auth.caller, with_credentials, cursor).await?;

        let definitions = ExportedDefinitions(definitions);
        let time_ms = backups.now_ms().cast_signed();
        Ok(JsonResponse::ok(DefinitionsExport { definitions, time_ms, next_cursor }))
    }

    /// Import definitions
    #[oai(path = "/definitions/imports", method = "post", operation_id = "import_definitions")]
    async fn import_definitions(
        &self,
        AdminAuth(auth): AdminAuth,
        JsonBody(body): JsonBody<DefinitionsImportRequest>,
    ) -> Result<EmptyResponse, Problem> {
        let backups = &auth.app.broker.backups;
        let options = ImportOptions {
            is_dry_run: body.dry_run == Some(true),
            is_restore: body.restore == Some(true),
        };
        backups.import_definitions(&auth.caller, &body.definitions.0, options).await?;
        Ok(EmptyResponse::no_content())
    }

    /// Export a page of messages
    #[oai(path = "/backup/exports", method = "post", operation_id = "export_messages")]
    async fn export_messages(
        &self,
        auth: Auth,
        JsonBody(body): JsonBody<MessagesExportRequest>,
    ) -> Result<JsonResponse<MessagesExport>, Problem> {
        let MessagesExportRequest { kind, name, moved_since_ms, cursor } = &body;
        let name = stream_name(*kind, name);
        let since_ms = moved_since_ms.map(i64::unsigned_abs);
        let backups = &auth.app.broker.backups;
        let page =
            Box::pin(backups.export_messages(&auth.caller, name, since_ms, cursor.as_deref()))
                .await?;

        let messages = page.messages.into_iter().map(ExportedMessage).collect();
        let export = MessagesExport { messages, owner: page.owner, next_cursor: page.next };
        Ok(JsonResponse::with_messages(export, page.bytes, Some(page.memory)))
    }

    /// Import messages
    #[oai(path = "/backup/imports", method = "post", operation_id = "import_messages")]
    async fn import_messages(
        &self,
        AdminAuth(auth): AdminAuth,
        JsonBody(body): JsonBody<MessagesImportRequest>,
    ) -> Result<EmptyResponse, Problem> {
        let MessagesImportRequest { kind, name, restore_id, first_index, messages } = body;
        let name = stream_name(kind, &name);
        let first_index = first_index.unsigned_abs();
        let messages = messages.into_iter().map(|it| it.0).collect();
        auth.app
            .broker
            .backups
            .import_messages(&auth.caller, name, &restore_id, first_index, messages)
            .await?;
        Ok(EmptyResponse::no_content())
    }

    /// Report a complete backup
    #[oai(path = "/backup/completions", method = "post", operation_id = "complete_backup")]
    async fn complete(&self, auth: Auth) -> Result<EmptyResponse, Problem> {
        auth.app.broker.backups.record_completion(&auth.caller).await?;
        Ok(EmptyResponse::no_content())
    }
}
