openapi: 3.0.3
info:
  title: Tertulia
  description: |-
    A leaderless replicated message broker. Any request may go to any node.

    To try it here: `register_user`, then **Authorize** with *basic* (name and password) or *bearer* (the token of `create_session`, or the secret of an API key). Authorize only one of the two. Then `put_queue`, `send_messages`, `receive_messages`, and `ack_message` with the receipt that you received.

    Everything that fails is an RFC 9457 `application/problem+json`; branch on its `code`. Words in `code`, `status` and `state` may grow: take one you do not know as "other". Answers leave optional fields out; in a request null means the same, except in a PATCH.

    The WebSocket `/v1/connect` has [a page of its own](/docs/websocket).
  version: 0.1.0
  contact:
    name: Tertulia
    url: https://tertulia.dev
  license:
    name: Apache-2.0
    url: https://www.apache.org/licenses/LICENSE-2.0
servers:
- url: /
tags:
- name: users
  description: 'Who may connect. Start here: register, then authorize.'
- name: sessions
  description: 'Connect and disconnect with state: the token is the connection.'
- name: api_keys
  description: Long-lived secrets for programs, sent as Bearer.
- name: queues
  description: 'Queues and who may use them. Declare a queue at every start: it is idempotent.'
- name: messages
  description: Send; receive under a lease; acknowledge, extend or give back.
- name: topics
  description: 'Topics and who may use them: each message reaches every subscription that wants it.'
- name: subscriptions
  description: Named readers of a topic, each with its own place and filter.
- name: backlogs
  description: What waits where, now and over the last hour.
- name: operations
  description: The node's state, for those who run it.
paths:
  /v1/users:
    post:
      tags:
      - users
      summary: Register a user
      description: |-
        While a cluster has no administrator, a user becomes one by registering with `setup_token`, or on the machine of a node that listens on a loopback address.

        Public while registration is open, else for administrators. Credentials are not needed, but wrong ones are refused.
      operationId: register_user
      security:
      - {}
      - basic: []
      - bearer: []
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/Registration'
            example:
              username: alice
              password: correct horse
        required: true
      responses:
        '201':
          description: The user.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/UserView'
              example:
                username: alice
                roles:
                - admin
                disabled: false
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_registration-closed'
        '404':
          $ref: '#/components/responses/404_user-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_name-taken'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - users
      summary: List users
      description: 'Needs: an administrator.'
      operationId: list_users
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: prefix
        schema:
          type: string
          maxLength: 128
          minLength: 0
          pattern: ^([A-Za-z0-9][A-Za-z0-9._-]{0,127})?$
        in: query
        description: Only names that begin so.
        required: false
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of users, by name.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/UserPage'
              example:
                items:
                - username: alice
                  roles:
                  - admin
                  disabled: false
                  created_at: '2026-01-02T03:04:05.678Z'
                  updated_at: '2026-01-02T03:04:05.678Z'
                  etag: MQ
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/users/me:
    get:
      tags:
      - users
      summary: Look at yourself
      description: 'Needs: any user.'
      operationId: get_current_user
      security:
      - basic: []
      - bearer: []
      responses:
        '200':
          description: The user.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/UserView'
              example:
                username: alice
                roles:
                - admin
                disabled: false
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/users/{username}:
    get:
      tags:
      - users
      summary: Look at a user
      description: |-
        Somebody else is 403, whether or not there is such a user.

        Needs: that user, or an administrator.
      operationId: get_user
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The user's name.
        required: true
        example: alice
      responses:
        '200':
          description: The user.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/UserView'
              example:
                username: alice
                roles:
                - admin
                disabled: false
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_user-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - users
      summary: Change a user
      description: |-
        Yourself: the password only, with `current_password`. A new password, or `disabled`, ends the user's other sessions. A new password also ends the API keys, unless `keep_api_keys`.

        Needs: that user, or an administrator.
      operationId: update_user
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The user's name.
        required: true
        example: alice
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/UserPatch'
            example:
              password: correct horse
              current_password: correct horse
        required: false
      responses:
        '200':
          description: The user as changed.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/UserView'
              example:
                username: alice
                roles:
                - admin
                disabled: false
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_user-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - users
      summary: Delete a user
      description: |-
        Sessions, keys and grants go with the user; messages sent keep the sender's name.

        Needs: that user, or an administrator.
      operationId: delete_user
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The user's name.
        required: true
        example: alice
      - name: owned
        schema:
          $ref: '#/components/schemas/Owned'
        in: query
        description: 'What becomes of the user''s queues. Default: `refuse`.'
        required: false
      - name: new_owner
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: query
        description: Who gets them, with `owned=transfer`. Only administrators may transfer.
        required: false
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      responses:
        '204':
          description: The user is gone.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_user-not-found'
        '409':
          $ref: '#/components/responses/409_still-owns'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/sessions:
    post:
      tags:
      - sessions
      summary: Log in
      description: |-
        Unknown users and wrong passwords get the same answer after the same time.

        Public: needs no credentials.
      operationId: create_session
      security: []
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SessionRequest'
            example:
              username: alice
              password: correct horse
        required: true
      responses:
        '201':
          description: The session and its token.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SessionCreated'
              example:
                token: tts_bm90X2FfcmVhbF90b2tlbg
                session_id: c2Vzc2lvbl9vZl9hbGljZQ
                username: alice
                expires_at: '2026-01-02T15:04:05.678Z'
          links:
            delete_session:
              operationId: delete_session
              parameters:
                session_id: $response.body#/session_id
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_bad-credentials'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - sessions
      summary: List your sessions
      description: 'Needs: any user.'
      operationId: list_sessions
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of your sessions.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SessionPage'
              example:
                items:
                - session_id: c2Vzc2lvbl9vZl9hbGljZQ
                  username: alice
                  created_at: '2026-01-02T03:04:05.678Z'
                  expires_at: '2026-01-02T15:04:05.678Z'
                  address: 127.0.0.1
                  current: true
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/sessions/current:
    delete:
      tags:
      - sessions
      summary: Log out
      description: |-
        Ends the session that this request comes by. No node accepts its token any more.

        Needs: any user.
      operationId: delete_current_session
      security:
      - basic: []
      - bearer: []
      responses:
        '204':
          description: The session has ended.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_session-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/sessions/{session_id}:
    delete:
      tags:
      - sessions
      summary: End a session
      description: |-
        No node accepts its token any more.

        Needs: whose it is, or an administrator.
      operationId: delete_session
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: session_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: The session's id, from `list_sessions`.
        required: true
        example: c2Vzc2lvbl9vZl9hbGljZQ
      responses:
        '204':
          description: The session has ended.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_session-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/api-keys:
    post:
      tags:
      - api_keys
      summary: Make an API key
      description: 'Needs: any user.'
      operationId: create_api_key
      security:
      - basic: []
      - bearer: []
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ApiKeyRequest'
            example:
              name: laptop
        required: true
      responses:
        '201':
          description: The key with its secret, shown once.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ApiKeyCreated'
              example:
                api_key_id: YXBpX2tleV9vZl9hbGljZQ
                name: laptop
                secret: ttk_bm90X2FfcmVhbF9rZXk
                scopes:
                - send
                - receive
                - browse
                - publish
                - subscribe
                - manage
                limited: false
                created_at: '2026-01-02T03:04:05.678Z'
          links:
            delete_api_key:
              operationId: delete_api_key
              parameters:
                api_key_id: $response.body#/api_key_id
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - api_keys
      summary: List your API keys
      description: 'Needs: any user.'
      operationId: list_api_keys
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of your API keys.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ApiKeyPage'
              example:
                items:
                - api_key_id: YXBpX2tleV9vZl9hbGljZQ
                  name: laptop
                  scopes:
                  - send
                  - receive
                  - browse
                  - publish
                  - subscribe
                  - manage
                  limited: false
                  created_at: '2026-01-02T03:04:05.678Z'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/api-keys/{api_key_id}:
    delete:
      tags:
      - api_keys
      summary: Delete an API key
      description: |-
        Your own alone: those of others are not found, not even by administrators.

        Needs: any user.
      operationId: delete_api_key
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: api_key_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: The key's id, from `list_api_keys`.
        required: true
        example: YXBpX2tleV9vZl9hbGljZQ
      responses:
        '204':
          description: The key is gone.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_api-key-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}:
    put:
      tags:
      - queues
      summary: Create a queue, or compare it with what you want
      description: |-
        If it exists and you own or manage it, only the fields you give must match: declare your queues at every start.

        Needs: any user.
      operationId: put_queue
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/QueueConfig'
            example: {}
        required: false
      responses:
        '200':
          description: It exists and is as you want it.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/QueueView'
              example:
                name: orders
                owner: alice
                state: live
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - send
                - receive
                - browse
                - manage
                config:
                  lease_seconds: 30
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  delay_seconds: 0
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  dedup_seconds: 600
                  max_in_flight: 120000
                  max_bytes: 0
                  ordering: best_effort
                  paused: false
                  max_renewal_seconds: 1800
                  dead_letter_expired: false
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
          links:
            send_messages:
              operationId: send_messages
              parameters:
                queue: $request.path.queue
            receive_messages:
              operationId: receive_messages
              parameters:
                queue: $request.path.queue
        '201':
          description: It is created.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/QueueView'
              example:
                name: orders
                owner: alice
                state: live
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - send
                - receive
                - browse
                - manage
                config:
                  lease_seconds: 30
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  delay_seconds: 0
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  dedup_seconds: 600
                  max_in_flight: 120000
                  max_bytes: 0
                  ordering: best_effort
                  paused: false
                  max_renewal_seconds: 1800
                  dead_letter_expired: false
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
          links:
            send_messages:
              operationId: send_messages
              parameters:
                queue: $request.path.queue
            receive_messages:
              operationId: receive_messages
              parameters:
                queue: $request.path.queue
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_name-taken_config-differs_draining'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - queues
      summary: Look at a queue
      description: 'Needs: any right on the queue.'
      operationId: get_queue
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      responses:
        '200':
          description: The queue.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/QueueView'
              example:
                name: orders
                owner: alice
                state: live
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - send
                - receive
                - browse
                - manage
                config:
                  lease_seconds: 30
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  delay_seconds: 0
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  dedup_seconds: 600
                  max_in_flight: 120000
                  max_bytes: 0
                  ordering: best_effort
                  paused: false
                  max_renewal_seconds: 1800
                  dead_letter_expired: false
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - queues
      summary: Change a queue
      description: |-
        Fields that are absent stay. `ordering` and `replicas` cannot change.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: update_queue
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/QueueConfig'
            example:
              lease_seconds: 60
        required: false
      responses:
        '200':
          description: The queue as changed.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/QueueView'
              example:
                name: orders
                owner: alice
                state: live
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - send
                - receive
                - browse
                - manage
                config:
                  lease_seconds: 30
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  delay_seconds: 0
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  dedup_seconds: 600
                  max_in_flight: 120000
                  max_bytes: 0
                  ordering: best_effort
                  paused: false
                  max_renewal_seconds: 1800
                  dead_letter_expired: false
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - queues
      summary: Delete a queue
      description: |-
        `discard`: its messages are gone at once and for good. `drain`: sends are refused, the rest goes on until the last message is settled. `refuse`: only if it is empty.

        Needs: the queue's owner, or an administrator.
      operationId: delete_queue
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: messages
        schema:
          $ref: '#/components/schemas/DeletionMode'
        in: query
        description: 'What becomes of its messages. Default: `discard`.'
        required: false
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      responses:
        '202':
          description: It is being drained, and deleted when its last message is settled.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '204':
          description: It is gone, with its messages.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '409':
          $ref: '#/components/responses/409_not-empty'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues:
    get:
      tags:
      - queues
      summary: List queues
      description: |-
        Without `stats`, unless `include=stats` asks for them.

        Needs: any user.
      operationId: list_queues
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: owner
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: query
        description: Only queues of this user; `me` means yourself.
        required: false
      - name: prefix
        schema:
          type: string
          maxLength: 128
          minLength: 0
          pattern: ^([A-Za-z0-9][A-Za-z0-9._-]{0,127})?$
        in: query
        description: Only names that begin so.
        required: false
      - name: include
        schema:
          $ref: '#/components/schemas/QueueInclude'
        in: query
        description: 'What else to show: `stats`.'
        required: false
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of the queues that you may see, by name.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/QueuePage'
              example:
                items:
                - name: orders
                  owner: alice
                  state: live
                  created_at: '2026-01-02T03:04:05.678Z'
                  updated_at: '2026-01-02T03:04:05.678Z'
                  etag: MQ
                  my_rights:
                  - send
                  - receive
                  - browse
                  - manage
                  config:
                    lease_seconds: 30
                    max_message_bytes: 1048576
                    replicas: 3
                    retention_seconds: 1209600
                    delay_seconds: 0
                    max_failures: 10
                    backoff_min_seconds: 1
                    backoff_max_seconds: 600
                    dedup_seconds: 600
                    max_in_flight: 120000
                    max_bytes: 0
                    ordering: best_effort
                    paused: false
                    max_renewal_seconds: 1800
                    dead_letter_expired: false
                  stats:
                    ready: 1
                    leased: 0
                    delayed: 0
                    dead: 0
                    bytes: 312
                    oldest_age_seconds: 7
                    receivers_waiting: 0
                    replicas:
                    - node: 5f0c1d2e3a4b5c6d
                      state: in_sync
                    approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/messages:
    delete:
      tags:
      - queues
      summary: Purge a queue
      description: |-
        Takes out everything that was acknowledged to its sender before the call, leased and delayed messages and dead letters too, and nothing that is sent after the answer. The keys of earlier sends are free again.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: purge_queue
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      responses:
        '200':
          description: How many messages were taken out.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/PurgeResult'
              example:
                purged_count: 12
                approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    post:
      tags:
      - messages
      summary: Send messages
      description: |-
        `quorum`: on disk on a majority before the answer. `all`: waits up to 5 seconds for the others too. A request of which nothing is stored is never a success: it is the problem of its first message. Repeat a request under the same `Idempotency-Key`: what is stored already is a `duplicate` with the same id, the rest is stored now.

        Needs: the right `send` on the queue; owner and administrators have it.
      operationId: send_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: durability
        schema:
          $ref: '#/components/schemas/Durability'
        in: query
        description: 'How many copies to wait for. Default: `quorum`.'
        required: false
      - name: Idempotency-Key
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[!-~]+$
        in: header
        description: |-
          Names this request: sent again under the same key, within the queue's `dedup_seconds`,
          each message is stored once. 1 to 128 visible ASCII characters.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SendRequest'
            examples:
              plain:
                summary: As simple as it gets
                value:
                  messages:
                  - body: hello
                    attributes:
                      kind: greeting
              delay:
                summary: Due in a minute
                value:
                  messages:
                  - body: later
                    delay_seconds: 60
              key:
                summary: Stored once, however often it is sent
                value:
                  messages:
                  - body: once
                    dedup_id: order-17
              group:
                summary: In order within its group
                value:
                  messages:
                  - body: first
                    group: table-4
              bytes:
                summary: Bytes instead of text
                value:
                  messages:
                  - body_base64: AAEC
        required: true
      responses:
        '201':
          description: At least one message is stored; each has its result.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SendResponse'
              example:
                results:
                - index: 0
                  status: stored
                  id: Xk2abcdefgh
                  replicas: 1
                  retryable: false
                failed_count: 0
          links:
            get_message:
              operationId: get_message
              parameters:
                queue: $request.path.queue
                message_id: $response.body#/results/0/id
            reschedule_message:
              operationId: reschedule_message
              parameters:
                queue: $request.path.queue
                message_id: $response.body#/results/0/id
            delete_message:
              operationId: delete_message
              parameters:
                queue: $request.path.queue
                message_id: $response.body#/results/0/id
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_draining'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_idempotency-mismatch'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - messages
      summary: Look at messages
      description: |-
        Changes nothing. At most 8 MiB of bodies are looked at for one page: it may be shorter than asked for, even empty, and have a next one.

        Needs: the right `browse` on the queue; owner and administrators have it.
      operationId: browse_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: state
        schema:
          $ref: '#/components/schemas/MessageState'
        in: query
        description: Only messages that are doing this.
        required: false
      - name: include
        schema:
          $ref: '#/components/schemas/MessageInclude'
        in: query
        description: 'What else to show: `body`.'
        required: false
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of messages, in dispatch order.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/MessagePage'
              example:
                items:
                - id: Xk2abcdefgh
                  body: hello
                  content_type: text/plain;charset=utf-8
                  attributes:
                    kind: greeting
                  sender: alice
                  sent_at: '2026-01-02T03:04:05.678Z'
                  receive_count: 1
                  failure_count: 0
                  state: leased
                  leased_by: alice
                  lease_expires_at: '2026-01-02T03:14:05.678Z'
                  explanation: leased by alice for another 10 minutes
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/redrives:
    post:
      tags:
      - queues
      summary: Bring dead letters back
      description: |-
        The oldest first, as if they had never failed. Those that died here become ready again. If this is a dead-letter queue, its letters go back to the queue or subscription in which they died, under new ids; you need the right to send there. Repeat until `remaining_count` is 0: `max_messages` and the pause between your calls set the pace.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: redrive_queue
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RedriveRequest'
            example:
              max_messages: 100
        required: false
      responses:
        '200':
          description: How many dead letters are ready again.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RedriveResult'
              example:
                moved_count: 2
                remaining_count: 0
                skipped_count: 0
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_topic-not-found_subscription-not-found_message-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_draining'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_idempotency-mismatch'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/moves:
    post:
      tags:
      - queues
      summary: Move messages into another queue
      description: |-
        Into another queue of the same owner. You also need `receive` here and `send` there. A message gets a new id, and keeps its sender, its content and what is left of its delay and time to live; a dead letter becomes an ordinary message. Leased messages, those too large or too late for that queue, and later ones of their groups stay, and are in `skipped_count`. A message that is received during the call, or whose acknowledgement the answering replica has missed, comes in both queues. Two moves at once into different queues may put a message into each. Repeat until `remaining_count` is 0.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: move_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/MoveRequest'
            example:
              to: parked
              max_messages: 100
        required: true
      responses:
        '200':
          description: How many messages were moved.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RedriveResult'
              example:
                moved_count: 2
                remaining_count: 0
                skipped_count: 0
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_message-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_draining'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_idempotency-mismatch'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/grants:
    get:
      tags:
      - queues
      summary: List a queue's grants
      description: 'Needs: the queue''s owner, or an administrator.'
      operationId: list_queue_grants
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of grants.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GrantPage'
              example:
                items:
                - username: '*'
                  rights:
                  - send
                  - receive
                  granted_by: alice
                  granted_at: '2026-01-02T03:04:05.678Z'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/grants/{username}:
    put:
      tags:
      - queues
      summary: Grant rights on a queue
      description: |-
        Replaces what that user was granted before. An API key grants only rights that are among its scopes.

        Needs: the queue's owner, or an administrator.
      operationId: put_queue_grant
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^(\*|[A-Za-z0-9][A-Za-z0-9._-]{0,127})$
        in: path
        description: The user's name, or `*` for every user.
        required: true
        example: '*'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/GrantRequest'
            example:
              rights:
              - send
              - receive
        required: true
      responses:
        '200':
          description: The grant.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GrantView'
              example:
                username: '*'
                rights:
                - send
                - receive
                granted_by: alice
                granted_at: '2026-01-02T03:04:05.678Z'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_user-not-found_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - queues
      summary: Take rights on a queue back
      description: 'Needs: the queue''s owner, or an administrator.'
      operationId: delete_queue_grant
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^(\*|[A-Za-z0-9][A-Za-z0-9._-]{0,127})$
        in: path
        description: The user's name, or `*` for every user.
        required: true
        example: '*'
      responses:
        '204':
          description: There is no such grant, or none any more.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_user-not-found_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/messages/{message_id}:
    get:
      tags:
      - messages
      summary: Look at one message
      description: |-
        Changes nothing. `explanation` says why it is or is not handed out.

        Needs: the right `browse` on the queue; owner and administrators have it.
      operationId: get_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: message_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The message''s id: paste yours.'
        required: true
        example: Xk2abcdefgh
      responses:
        '200':
          description: The message, with its body.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/BrowsedMessage'
              example:
                id: Xk2abcdefgh
                body: hello
                content_type: text/plain;charset=utf-8
                attributes:
                  kind: greeting
                sender: alice
                sent_at: '2026-01-02T03:04:05.678Z'
                receive_count: 1
                failure_count: 0
                state: leased
                leased_by: alice
                lease_expires_at: '2026-01-02T03:14:05.678Z'
                explanation: leased by alice for another 10 minutes
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_message-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - messages
      summary: Take one message out
      description: |-
        Takes it out, delayed and leased too. Only what is no id at all is not found.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: delete_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: message_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The message''s id: paste yours.'
        required: true
        example: Xk2abcdefgh
      responses:
        '204':
          description: The message is gone, now or before.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_message-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - messages
      summary: Give a delayed message another time
      description: |-
        For a delayed message that was never received. It is stored anew with its sender and content, under a new id and at the end of its group; deleting the old id does not cancel it. Of two calls at once one sets the time, and both tell it. If it becomes due during the call, it may come twice.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: reschedule_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: message_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The message''s id: paste yours.'
        required: true
        example: Xk2abcdefgh
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RescheduleRequest'
            example:
              delay_seconds: 60
        required: true
      responses:
        '200':
          description: Its new id and time.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RescheduleResult'
              example:
                id: Xk2abcdefgh
                ready_at: '2026-01-02T03:05:05.678Z'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_message-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_draining_not-delayed'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_idempotency-mismatch'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/messages/{message_id}/releases:
    post:
      tags:
      - messages
      summary: End a consumer's lease
      description: |-
        Like `release_message`, without the receipt: for a consumer that has died or hangs. If it still works, the next consumer works beside it, and its receipt is answered `lease-lost`. A repeated call may end the lease of that next consumer.

        Needs: the right `manage` on the queue; owner and administrators have it.
      operationId: end_lease
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: message_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The message''s id: paste yours.'
        required: true
        example: Xk2abcdefgh
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReleaseRequest'
            example:
              outcome: failed
              reason: its consumer is gone
        required: false
      responses:
        '204':
          description: The message is given back.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_message-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_not-leased'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/leases:
    post:
      tags:
      - messages
      summary: Receive messages
      description: |-
        A message is yours until its lease ends; then it is ready again. At most 8 MiB of bodies come at once, and always at least one message.

        Needs: the right `receive` on the queue; owner and administrators have it.
      operationId: receive_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: Idempotency-Key
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[!-~]+$
        in: header
        description: |-
          Names this request: sent again under the same key, it is answered with what is still
          leased under it. 1 to 128 visible ASCII characters; not with `auto_ack`.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReceiveRequest'
            example:
              max_messages: 1
              wait_seconds: 5
              lease_seconds: 600
        required: false
      responses:
        '200':
          description: Messages under lease; none when the queue had none.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReceiveResponse'
              example:
                messages:
                - id: Xk2abcdefgh
                  receipt: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
                  body: hello
                  content_type: text/plain;charset=utf-8
                  attributes:
                    kind: greeting
                  sender: alice
                  sent_at: '2026-01-02T03:04:05.678Z'
                  receive_count: 1
                  failure_count: 0
                  fence: 1
                  lease_expires_at: '2026-01-02T03:14:05.678Z'
                  lease_remaining_ms: 599940
          links:
            ack_message:
              operationId: ack_message
              parameters:
                queue: $request.path.queue
                receipt: $response.body#/messages/0/receipt
            extend_lease:
              operationId: extend_lease
              parameters:
                queue: $request.path.queue
                receipt: $response.body#/messages/0/receipt
            release_message:
              operationId: release_message
              parameters:
                queue: $request.path.queue
                receipt: $response.body#/messages/0/receipt
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_in-flight-limit'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/stream:
    get:
      tags:
      - messages
      summary: Receive messages as they come
      description: |-
        Messages come by themselves: `event: message` with one `ReceivedMessage` as JSON in `data`, its id in `id`; a comment every 15 seconds; `event: closing` before the node ends it. Settle by the routes below: at most `max_in_flight` messages are unsettled at a time. While the connection lives the broker renews their leases, for `max_renewal_seconds` at most. When it ends, unsettled messages are released at once and count a failure each; release them first to hand them back. Unknown parameters are ignored here. Swagger UI shows nothing of a stream: try `curl -N`.

        Needs: the right `receive` on the queue; owner and administrators have it.
      operationId: stream_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: lease_seconds
        schema:
          type: integer
          format: int32
          maximum: 43200
          minimum: 1
        in: query
        description: 'Seconds of each lease. Default: the queue''s.'
        required: false
      - name: max_in_flight
        schema:
          type: integer
          format: int32
          maximum: 100
          minimum: 1
        in: query
        description: 'Unsettled messages at a time. Default: 10.'
        required: false
      responses:
        '200':
          description: Server-sent events, for as long as you listen.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            text/event-stream:
              schema:
                type: string
              example: |+
                event: message
                id: Xk2abcdefgh
                data: {"id":"Xk2abcdefgh"}

        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/leases/{receipt}:
    delete:
      tags:
      - messages
      summary: Acknowledge a message
      description: |-
        After the lease has expired it still counts, unless another has begun.

        Needs: the right `receive` on the queue; owner and administrators have it.
      operationId: ack_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: receipt
        schema:
          type: string
          maxLength: 512
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The receipt that `receive_messages` gave: paste yours.'
        required: true
        example: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
      responses:
        '204':
          description: The message is settled for good, now or before.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '409':
          $ref: '#/components/responses/409_lease-lost'
        '422':
          $ref: '#/components/responses/422_validation_receipt-invalid'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - messages
      summary: Extend a lease
      description: |-
        The receipt stays the same.

        Needs: the right `receive` on the queue; owner and administrators have it.
      operationId: extend_lease
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: receipt
        schema:
          type: string
          maxLength: 512
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The receipt that `receive_messages` gave: paste yours.'
        required: true
        example: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/LeaseExtension'
            example:
              lease_seconds: 600
        required: true
      responses:
        '200':
          description: The lease as extended.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/LeaseView'
              example:
                receipt: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
                lease_expires_at: '2026-01-02T03:14:05.678Z'
                lease_remaining_ms: 599940
                fence: 1
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_lease-lost'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_receipt-invalid'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/leases/{receipt}/releases:
    post:
      tags:
      - messages
      summary: Give a message back
      description: 'Needs: the right `receive` on the queue; owner and administrators have it.'
      operationId: release_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      - name: receipt
        schema:
          type: string
          maxLength: 512
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The receipt that `receive_messages` gave: paste yours.'
        required: true
        example: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReleaseRequest'
            example:
              outcome: handed_back
        required: false
      responses:
        '204':
          description: The message is given back, now or before.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_lease-lost'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_receipt-invalid'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/settlements:
    post:
      tags:
      - messages
      summary: Settle many leases
      description: |-
        Keeps receipts out of the URL.

        Needs: the right `receive` on the queue; owner and administrators have it.
      operationId: settle_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SettlementRequest'
            example:
              ack:
              - AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
        required: false
      responses:
        '200':
          description: The verdicts, in request order.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SettlementResponse'
              example:
                results:
                - action: ack
                  index: 0
                  receipt: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
                  status: done
                failed_count: 0
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}:
    put:
      tags:
      - topics
      summary: Create a topic, or compare it with what you want
      description: |-
        If it exists and you own or manage it, only the fields you give must match.

        Needs: any user.
      operationId: put_topic
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/TopicConfig'
            example: {}
        required: false
      responses:
        '200':
          description: It exists and is as you want it.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TopicView'
              example:
                name: news
                owner: alice
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - publish
                - subscribe
                - manage
                subscription_count: 1
                config:
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  dedup_seconds: 600
                  max_bytes: 0
                stats:
                  messages: 1
                  bytes: 312
                  approximate: false
          links:
            publish_messages:
              operationId: publish_messages
              parameters:
                topic: $request.path.topic
        '201':
          description: It is created.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TopicView'
              example:
                name: news
                owner: alice
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - publish
                - subscribe
                - manage
                subscription_count: 1
                config:
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  dedup_seconds: 600
                  max_bytes: 0
                stats:
                  messages: 1
                  bytes: 312
                  approximate: false
          links:
            publish_messages:
              operationId: publish_messages
              parameters:
                topic: $request.path.topic
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_name-taken_config-differs'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - topics
      summary: Look at a topic
      description: 'Needs: any right on the topic.'
      operationId: get_topic
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      responses:
        '200':
          description: The topic.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TopicView'
              example:
                name: news
                owner: alice
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - publish
                - subscribe
                - manage
                subscription_count: 1
                config:
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  dedup_seconds: 600
                  max_bytes: 0
                stats:
                  messages: 1
                  bytes: 312
                  approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - topics
      summary: Change a topic
      description: |-
        Fields that are absent stay. `replicas` cannot change.

        Needs: the right `manage` on the topic; owner and administrators have it.
      operationId: update_topic
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/TopicConfig'
            example:
              retention_seconds: 86400
        required: false
      responses:
        '200':
          description: The topic as changed.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TopicView'
              example:
                name: news
                owner: alice
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                my_rights:
                - publish
                - subscribe
                - manage
                subscription_count: 1
                config:
                  max_message_bytes: 1048576
                  replicas: 3
                  retention_seconds: 1209600
                  dedup_seconds: 600
                  max_bytes: 0
                stats:
                  messages: 1
                  bytes: 312
                  approximate: false
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - topics
      summary: Delete a topic
      description: |-
        What was delivered into queues stays there. `refuse`: only if no message is left.

        Needs: the topic's owner, or an administrator.
      operationId: delete_topic
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: messages
        schema:
          $ref: '#/components/schemas/TopicDeletionMode'
        in: query
        description: 'Whether it goes though it has messages. Default: `discard`.'
        required: false
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      responses:
        '204':
          description: It is gone, with its subscriptions and what they had not settled.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '409':
          $ref: '#/components/responses/409_not-empty'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics:
    get:
      tags:
      - topics
      summary: List topics
      description: |-
        Without `stats`, unless `include=stats` asks for them.

        Needs: any user.
      operationId: list_topics
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: owner
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: query
        description: Only topics of this user; `me` means yourself.
        required: false
      - name: prefix
        schema:
          type: string
          maxLength: 128
          minLength: 0
          pattern: ^([A-Za-z0-9][A-Za-z0-9._-]{0,127})?$
        in: query
        description: Only names that begin so.
        required: false
      - name: include
        schema:
          $ref: '#/components/schemas/TopicInclude'
        in: query
        description: 'What else to show: `stats`.'
        required: false
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of the topics that you may see, by name.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TopicPage'
              example:
                items:
                - name: news
                  owner: alice
                  created_at: '2026-01-02T03:04:05.678Z'
                  updated_at: '2026-01-02T03:04:05.678Z'
                  etag: MQ
                  my_rights:
                  - publish
                  - subscribe
                  - manage
                  subscription_count: 1
                  config:
                    max_message_bytes: 1048576
                    replicas: 3
                    retention_seconds: 1209600
                    dedup_seconds: 600
                    max_bytes: 0
                  stats:
                    messages: 1
                    bytes: 312
                    approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/grants:
    get:
      tags:
      - topics
      summary: List a topic's grants
      description: 'Needs: the topic''s owner, or an administrator.'
      operationId: list_topic_grants
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of grants.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GrantPage'
              example:
                items:
                - username: '*'
                  rights:
                  - send
                  - receive
                  granted_by: alice
                  granted_at: '2026-01-02T03:04:05.678Z'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/grants/{username}:
    put:
      tags:
      - topics
      summary: Grant rights on a topic
      description: |-
        Replaces what that user was granted before. Without a grant only the owner publishes.

        Needs: the topic's owner, or an administrator.
      operationId: put_topic_grant
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^(\*|[A-Za-z0-9][A-Za-z0-9._-]{0,127})$
        in: path
        description: The user's name, or `*` for every user.
        required: true
        example: '*'
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/GrantRequest'
            example:
              rights:
              - publish
              - subscribe
        required: true
      responses:
        '200':
          description: The grant.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/GrantView'
              example:
                username: '*'
                rights:
                - send
                - receive
                granted_by: alice
                granted_at: '2026-01-02T03:04:05.678Z'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_user-not-found_topic-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - topics
      summary: Take rights on a topic back
      description: 'Needs: the topic''s owner, or an administrator.'
      operationId: delete_topic_grant
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: username
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^(\*|[A-Za-z0-9][A-Za-z0-9._-]{0,127})$
        in: path
        description: The user's name, or `*` for every user.
        required: true
        example: '*'
      responses:
        '204':
          description: There is no such grant, or none any more.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_user-not-found_topic-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/messages:
    post:
      tags:
      - topics
      summary: Publish messages
      description: |-
        Each message reaches every subscription that matches, or none. A topic without subscriptions keeps nothing. A request of which nothing is stored is never a success.

        Needs: the right `publish` on the topic; owner and administrators have it.
      operationId: publish_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: durability
        schema:
          $ref: '#/components/schemas/Durability'
        in: query
        description: 'How many copies to wait for. Default: `quorum`.'
        required: false
      - name: require_route
        schema:
          type: boolean
        in: query
        description: 'Whether a message that no subscription wants is refused. Default: false.'
        required: false
      - name: Idempotency-Key
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[!-~]+$
        in: header
        description: |-
          Names this request: sent again under the same key, within the topic's `dedup_seconds`,
          each message is stored once. 1 to 128 visible ASCII characters.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SendRequest'
            examples:
              plain:
                summary: As simple as it gets
                value:
                  messages:
                  - body: goal
                    routing_key: sports.football
              delay:
                summary: Due in a minute
                value:
                  messages:
                  - body: later
                    delay_seconds: 60
              key:
                summary: Stored once, however often it is sent
                value:
                  messages:
                  - body: once
                    dedup_id: order-17
              group:
                summary: In order within its group
                value:
                  messages:
                  - body: first
                    group: table-4
              bytes:
                summary: Bytes instead of text
                value:
                  messages:
                  - body_base64: AAEC
        required: true
      responses:
        '201':
          description: At least one message is stored; each has its result.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/PublishResponse'
              example:
                results:
                - index: 0
                  status: stored
                  id: Xk2abcdefgh
                  replicas: 1
                  retryable: false
                  matched_subscriptions: 1
                failed_count: 0
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_idempotency-mismatch_unroutable'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}:
    put:
      tags:
      - subscriptions
      summary: Subscribe to a topic, or compare the subscription with what you want
      description: |-
        Whatever is published after the answer reaches it. With `deliver_to` the messages are moved into that queue, which needs the right `send` there. If it exists and is yours, only the fields you give must match.

        Needs: the right `subscribe` on the topic; owner and administrators have it.
      operationId: put_subscription
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SubscriptionConfig'
            example:
              filter:
                routing_key: sports.#
        required: false
      responses:
        '200':
          description: It exists and is as you want it.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SubscriptionView'
              example:
                topic: news
                name: sports
                owner: alice
                status: active
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                config:
                  filter:
                    routing_key: sports.#
                  start: new
                  lease_seconds: 30
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  max_in_flight: 120000
                  paused: false
                  max_renewal_seconds: 1800
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
          links:
            receive_subscription_messages:
              operationId: receive_subscription_messages
              parameters:
                topic: $request.path.topic
                subscription: $request.path.subscription
        '201':
          description: It is created.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SubscriptionView'
              example:
                topic: news
                name: sports
                owner: alice
                status: active
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                config:
                  filter:
                    routing_key: sports.#
                  start: new
                  lease_seconds: 30
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  max_in_flight: 120000
                  paused: false
                  max_renewal_seconds: 1800
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
          links:
            receive_subscription_messages:
              operationId: receive_subscription_messages
              parameters:
                topic: $request.path.topic
                subscription: $request.path.subscription
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found_topic-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_name-taken_config-differs_draining'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_quota'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    get:
      tags:
      - subscriptions
      summary: Look at a subscription
      description: |-
        A creator who loses `subscribe`, or `send` on the queue, has it `suspended`: nothing is delivered, and messages wait until they expire.

        Needs: the subscription's creator, the topic's owner, or an administrator.
      operationId: get_subscription
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      responses:
        '200':
          description: The subscription.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SubscriptionView'
              example:
                topic: news
                name: sports
                owner: alice
                status: active
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                config:
                  filter:
                    routing_key: sports.#
                  start: new
                  lease_seconds: 30
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  max_in_flight: 120000
                  paused: false
                  max_renewal_seconds: 1800
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - subscriptions
      summary: Change a subscription
      description: |-
        Fields that are absent stay. `filter`, `start` and `deliver_to` cannot change.

        Needs: the subscription's creator, or an administrator.
      operationId: update_subscription
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SubscriptionConfig'
            example:
              lease_seconds: 60
        required: false
      responses:
        '200':
          description: The subscription as changed.
          headers:
            ETag:
              $ref: '#/components/headers/ETag'
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SubscriptionView'
              example:
                topic: news
                name: sports
                owner: alice
                status: active
                created_at: '2026-01-02T03:04:05.678Z'
                updated_at: '2026-01-02T03:04:05.678Z'
                etag: MQ
                config:
                  filter:
                    routing_key: sports.#
                  start: new
                  lease_seconds: 30
                  max_failures: 10
                  backoff_min_seconds: 1
                  backoff_max_seconds: 600
                  max_in_flight: 120000
                  paused: false
                  max_renewal_seconds: 1800
                stats:
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas:
                  - node: 5f0c1d2e3a4b5c6d
                    state: in_sync
                  approximate: false
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - subscriptions
      summary: Delete a subscription
      description: 'Needs: the subscription''s creator, the topic''s owner, or an administrator.'
      operationId: delete_subscription
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: If-Match
        schema:
          type: string
          maxLength: 132
          minLength: 1
          pattern: ^(\*|(W/)?([A-Za-z0-9_-]{1,128}|"[A-Za-z0-9_-]{1,128}"))$
        in: header
        description: Only if its etag is still this one.
        required: false
      responses:
        '204':
          description: It is gone, and what it had not settled is gone for it only.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '412':
          $ref: '#/components/responses/412_precondition-failed'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions:
    get:
      tags:
      - subscriptions
      summary: List a topic's subscriptions
      description: |-
        The topic's owner sees all, others their own. Without `stats`: look at one to see them.

        Needs: any user.
      operationId: list_subscriptions
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of subscriptions, by name.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SubscriptionPage'
              example:
                items:
                - topic: news
                  name: sports
                  owner: alice
                  status: active
                  created_at: '2026-01-02T03:04:05.678Z'
                  updated_at: '2026-01-02T03:04:05.678Z'
                  etag: MQ
                  config:
                    filter:
                      routing_key: sports.#
                    start: new
                    lease_seconds: 30
                    max_failures: 10
                    backoff_min_seconds: 1
                    backoff_max_seconds: 600
                    max_in_flight: 120000
                    paused: false
                    max_renewal_seconds: 1800
                  stats:
                    ready: 1
                    leased: 0
                    delayed: 0
                    dead: 0
                    bytes: 312
                    oldest_age_seconds: 7
                    receivers_waiting: 0
                    replicas:
                    - node: 5f0c1d2e3a4b5c6d
                      state: in_sync
                    approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/trials:
    post:
      tags:
      - subscriptions
      summary: Try a message against filters
      description: |-
        Publishes nothing.

        Needs: any right on the topic.
      operationId: try_filters
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/TrialRequest'
            example:
              routing_key: sports.football
              filter:
                routing_key: '*.football'
        required: false
      responses:
        '200':
          description: The filters that the message passes.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/TrialResult'
              example:
                subscriptions:
                - sports
                filter_matches: true
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/messages:
    get:
      tags:
      - subscriptions
      summary: Look at messages of a subscription
      description: |-
        As browsing a queue.

        Needs: the subscription's creator, or an administrator.
      operationId: browse_subscription_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: state
        schema:
          $ref: '#/components/schemas/MessageState'
        in: query
        description: Only messages that are doing this.
        required: false
      - name: include
        schema:
          $ref: '#/components/schemas/MessageInclude'
        in: query
        description: 'What else to show: `body`.'
        required: false
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of messages, in dispatch order.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/MessagePage'
              example:
                items:
                - id: Xk2abcdefgh
                  body: hello
                  content_type: text/plain;charset=utf-8
                  attributes:
                    kind: greeting
                  sender: alice
                  sent_at: '2026-01-02T03:04:05.678Z'
                  receive_count: 1
                  failure_count: 0
                  state: leased
                  leased_by: alice
                  lease_expires_at: '2026-01-02T03:14:05.678Z'
                  explanation: leased by alice for another 10 minutes
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    delete:
      tags:
      - subscriptions
      summary: Purge a subscription
      description: |-
        Skips to now: what was published before is done with for this subscription.

        Needs: the subscription's creator, or an administrator.
      operationId: purge_subscription
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      responses:
        '200':
          description: How many messages it skipped.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/PurgeResult'
              example:
                purged_count: 12
                approximate: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/redrives:
    post:
      tags:
      - subscriptions
      summary: Bring dead letters of a subscription back
      description: |-
        The oldest first, as if they had never failed. Repeat until `remaining_count` is 0.

        Needs: the subscription's creator, or an administrator.
      operationId: redrive_subscription
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RedriveRequest'
            example:
              max_messages: 100
        required: false
      responses:
        '200':
          description: How many dead letters are ready again.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/RedriveResult'
              example:
                moved_count: 2
                remaining_count: 0
                skipped_count: 0
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found_message-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}:
    get:
      tags:
      - subscriptions
      summary: Look at one message of a subscription
      description: |-
        Changes nothing. `explanation` says why it is or is not handed out.

        Needs: the subscription's creator, or an administrator.
      operationId: get_subscription_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: message_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The message''s id: paste yours.'
        required: true
        example: Xk2abcdefgh
      responses:
        '200':
          description: The message, with its body.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/BrowsedMessage'
              example:
                id: Xk2abcdefgh
                body: hello
                content_type: text/plain;charset=utf-8
                attributes:
                  kind: greeting
                sender: alice
                sent_at: '2026-01-02T03:04:05.678Z'
                receive_count: 1
                failure_count: 0
                state: leased
                leased_by: alice
                lease_expires_at: '2026-01-02T03:14:05.678Z'
                explanation: leased by alice for another 10 minutes
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found_message-not-found'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/messages/{message_id}/releases:
    post:
      tags:
      - subscriptions
      summary: End a consumer's lease in a subscription
      description: |-
        As `end_lease` does in a queue.

        Needs: the subscription's creator, or an administrator.
      operationId: end_subscription_lease
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: message_id
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The message''s id: paste yours.'
        required: true
        example: Xk2abcdefgh
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReleaseRequest'
            example:
              outcome: failed
              reason: its consumer is gone
        required: false
      responses:
        '204':
          description: The message is given back.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found_message-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_not-leased_delivers-to-queue'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/stream:
    get:
      tags:
      - subscriptions
      summary: Receive messages of a subscription as they come
      description: |-
        As streaming from a queue.

        Needs: the subscription's creator, or an administrator.
      operationId: stream_subscription_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: lease_seconds
        schema:
          type: integer
          format: int32
          maximum: 43200
          minimum: 1
        in: query
        description: 'Seconds of each lease. Default: the subscription''s.'
        required: false
      - name: max_in_flight
        schema:
          type: integer
          format: int32
          maximum: 100
          minimum: 1
        in: query
        description: 'Unsettled messages at a time. Default: 10.'
        required: false
      responses:
        '200':
          description: Server-sent events, for as long as you listen.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            text/event-stream:
              schema:
                type: string
              example: |+
                event: message
                id: Xk2abcdefgh
                data: {"id":"Xk2abcdefgh"}

        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/leases:
    post:
      tags:
      - subscriptions
      summary: Receive messages of a subscription
      description: |-
        As receiving from a queue.

        Needs: the subscription's creator, or an administrator.
      operationId: receive_subscription_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: Idempotency-Key
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[!-~]+$
        in: header
        description: |-
          Names this request: sent again under the same key, it is answered with what is still
          leased under it. 1 to 128 visible ASCII characters; not with `auto_ack`.
        required: false
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReceiveRequest'
            example:
              max_messages: 1
              wait_seconds: 5
              lease_seconds: 600
        required: false
      responses:
        '200':
          description: Messages under lease; none when the subscription had none.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ReceiveResponse'
              example:
                messages:
                - id: Xk2abcdefgh
                  receipt: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
                  body: hello
                  content_type: text/plain;charset=utf-8
                  attributes:
                    kind: greeting
                  sender: alice
                  sent_at: '2026-01-02T03:04:05.678Z'
                  receive_count: 1
                  failure_count: 0
                  fence: 1
                  lease_expires_at: '2026-01-02T03:14:05.678Z'
                  lease_remaining_ms: 599940
          links:
            ack_subscription_message:
              operationId: ack_subscription_message
              parameters:
                topic: $request.path.topic
                subscription: $request.path.subscription
                receipt: $response.body#/messages/0/receipt
            extend_subscription_lease:
              operationId: extend_subscription_lease
              parameters:
                topic: $request.path.topic
                subscription: $request.path.subscription
                receipt: $response.body#/messages/0/receipt
            release_subscription_message:
              operationId: release_subscription_message
              parameters:
                topic: $request.path.topic
                subscription: $request.path.subscription
                receipt: $response.body#/messages/0/receipt
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited_in-flight-limit'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}:
    delete:
      tags:
      - subscriptions
      summary: Acknowledge a message of a subscription
      description: |-
        After the lease has expired it still counts, unless another has begun.

        Needs: the subscription's creator, or an administrator.
      operationId: ack_subscription_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: receipt
        schema:
          type: string
          maxLength: 512
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The receipt that `receive_subscription_messages` gave: paste yours.'
        required: true
        example: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
      responses:
        '204':
          description: The message is settled for this subscription, now or before.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '409':
          $ref: '#/components/responses/409_lease-lost_delivers-to-queue'
        '422':
          $ref: '#/components/responses/422_validation_receipt-invalid'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
    patch:
      tags:
      - subscriptions
      summary: Extend a lease of a subscription
      description: |-
        The receipt stays the same.

        Needs: the subscription's creator, or an administrator.
      operationId: extend_subscription_lease
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: receipt
        schema:
          type: string
          maxLength: 512
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The receipt that `receive_subscription_messages` gave: paste yours.'
        required: true
        example: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/LeaseExtension'
            example:
              lease_seconds: 600
        required: true
      responses:
        '200':
          description: The lease as extended.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/LeaseView'
              example:
                receipt: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
                lease_expires_at: '2026-01-02T03:14:05.678Z'
                lease_remaining_ms: 599940
                fence: 1
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_lease-lost_delivers-to-queue'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_receipt-invalid'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/leases/{receipt}/releases:
    post:
      tags:
      - subscriptions
      summary: Give a message of a subscription back
      description: 'Needs: the subscription''s creator, or an administrator.'
      operationId: release_subscription_message
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      - name: receipt
        schema:
          type: string
          maxLength: 512
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: path
        description: 'The receipt that `receive_subscription_messages` gave: paste yours.'
        required: true
        example: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/ReleaseRequest'
            example:
              outcome: handed_back
        required: false
      responses:
        '204':
          description: The message is given back, now or before.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_lease-lost_delivers-to-queue'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation_receipt-invalid'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/settlements:
    post:
      tags:
      - subscriptions
      summary: Settle many leases of a subscription
      description: |-
        Keeps receipts out of the URL.

        Needs: the subscription's creator, or an administrator.
      operationId: settle_subscription_messages
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SettlementRequest'
            example:
              ack:
              - AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
        required: false
      responses:
        '200':
          description: The verdicts, in request order.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/SettlementResponse'
              example:
                results:
                - action: ack
                  index: 0
                  receipt: AQ9fX3JlY2VpcHRfX2Zyb21fX3JlY2VpdmU
                  status: done
                failed_count: 0
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_delivers-to-queue'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/backlogs:
    get:
      tags:
      - backlogs
      summary: Search and sort queues, topics and subscriptions by what waits there
      description: |-
        Answered from counts that the nodes tell each other: every 10 seconds, and every 2 while somebody looks. For the counts of this moment look at one queue. An item whose counts change between two pages may be on both, or on neither.

        Needs: any user.
      operationId: list_backlogs
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: kind
        schema:
          $ref: '#/components/schemas/BacklogKind'
        in: query
        description: 'Only this kind. Default: queues and subscriptions.'
        required: false
      - name: search
        schema:
          type: string
          maxLength: 257
          minLength: 0
          pattern: ^[ -~]*$
        in: query
        description: Only names that contain this text, in any case.
        required: false
      - name: sort
        schema:
          $ref: '#/components/schemas/BacklogSort'
        in: query
        description: 'The order. Default: `name`.'
        required: false
      - name: limit
        schema:
          type: integer
          format: int32
          maximum: 500
          minimum: 1
        in: query
        description: 'Items on a page. Default: 100.'
        required: false
      - name: cursor
        schema:
          type: string
          maxLength: 1024
          minLength: 1
          pattern: ^[A-Za-z0-9_-]+$
        in: query
        description: 'Where the page before ended: its `next_cursor`.'
        required: false
      responses:
        '200':
          description: A page of what you may see.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/BacklogPage'
              example:
                items:
                - kind: queue
                  name: orders
                  owner: alice
                  paused: false
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  dead_letters: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  receivers_waiting: 0
                  replicas_behind: 0
                  in_per_second: 0.1
                  out_per_second: 0
                  age_ms: 840
                total_count: 1
                age_ms: 840
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/history:
    get:
      tags:
      - backlogs
      summary: The totals of the last hour
      description: |-
        Each node keeps an hour in memory, and begins anew when it starts. With more than some 150 busy queues the curves get coarser, so that the memory stays bounded.

        Needs: any user.
      operationId: get_history
      security:
      - basic: []
      - bearer: []
      responses:
        '200':
          description: The totals of all queues and subscriptions that you may see.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/History'
              example:
                step_seconds: 10
                samples:
                - at: '2026-01-02T03:04:12.678Z'
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  in_per_second: 0.1
                  out_per_second: 0
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/queues/{queue}/history:
    get:
      tags:
      - backlogs
      summary: A queue's counts of the last hour
      description: 'Needs: any right on the queue.'
      operationId: get_queue_history
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: queue
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The queue's name.
        required: true
        example: orders
      responses:
        '200':
          description: The queue's counts.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/History'
              example:
                step_seconds: 10
                samples:
                - at: '2026-01-02T03:04:12.678Z'
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  in_per_second: 0.1
                  out_per_second: 0
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_queue-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/history:
    get:
      tags:
      - backlogs
      summary: A topic's counts of the last hour
      description: 'Needs: any right on the topic.'
      operationId: get_topic_history
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      responses:
        '200':
          description: The totals of the topic's subscriptions that you may see.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/History'
              example:
                step_seconds: 10
                samples:
                - at: '2026-01-02T03:04:12.678Z'
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  in_per_second: 0.1
                  out_per_second: 0
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '404':
          $ref: '#/components/responses/404_topic-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/topics/{topic}/subscriptions/{subscription}/history:
    get:
      tags:
      - backlogs
      summary: A subscription's counts of the last hour
      description: 'Needs: the subscription''s creator, the topic''s owner, or an administrator.'
      operationId: get_subscription_history
      security:
      - basic: []
      - bearer: []
      parameters:
      - name: topic
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The topic's name.
        required: true
        example: news
      - name: subscription
        schema:
          type: string
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        in: path
        description: The subscription's name.
        required: true
        example: sports
      responses:
        '200':
          description: The subscription's counts.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/History'
              example:
                step_seconds: 10
                samples:
                - at: '2026-01-02T03:04:12.678Z'
                  ready: 1
                  leased: 0
                  delayed: 0
                  dead: 0
                  bytes: 312
                  oldest_age_seconds: 7
                  in_per_second: 0.1
                  out_per_second: 0
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden_not-owner'
        '404':
          $ref: '#/components/responses/404_topic-not-found_subscription-not-found'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/events:
    get:
      tags:
      - operations
      summary: Follow the totals and the cluster
      description: |-
        `event: counts` with the present totals of `get_history` as a `Sample` in `data`, at once and every 2 seconds; `event: cluster` with a `ClusterView`, at once and when it changes; `event: closing` before the node ends the stream. Unknown parameters are ignored here. Swagger UI shows nothing of a stream: try `curl -N`.

        Needs: any user.
      operationId: stream_events
      security:
      - basic: []
      - bearer: []
      responses:
        '200':
          description: Server-sent events, for as long as you listen.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            text/event-stream:
              schema:
                type: string
              example: |+
                event: message
                id: Xk2abcdefgh
                data: {"id":"Xk2abcdefgh"}

        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/cluster:
    get:
      tags:
      - operations
      summary: The cluster's nodes, and what is wrong with them
      description: |-
        A view, not a verdict: each node tells what it sees itself. A node that is cut off from a majority refuses, like every request that needs a login; `/readyz` says why.

        Needs: any user.
      operationId: get_cluster
      security:
      - basic: []
      - bearer: []
      responses:
        '200':
          description: The cluster.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/ClusterView'
              example:
                cluster_id: 9c1f5a0b7e3d2846
                node: 5f0c1d2e3a4b5c6d
                version: 0.1.0
                layout_version: 1
                healthy: true
                problems: []
                members:
                - node: 5f0c1d2e3a4b5c6d
                  address: broker1.example.com:7420
                  zone: hall-1
                  state: alive
                  role: member
                  version: 0.1.0
                  streams: 2
                  under_replicated: 0
                  under_replicated_seconds: 0
                  disk: ok
                  streams_to_copy: 0
                  clock_ahead_seconds: 0
                  damaged: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/cluster/layout:
    get:
      tags:
      - operations
      summary: Which nodes are members
      description: |-
        The members that keep copies and vote, and the change under way.

        Needs: an administrator.
      operationId: get_layout
      security:
      - basic: []
      - bearer: []
      responses:
        '200':
          description: The layout.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/LayoutView'
              example:
                version: 1
                replicas: 3
                slots: 256
                members:
                - node: 5f0c1d2e3a4b5c6d
                  zone: hall-1
                  weight: 1
                  resting: false
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/cluster/layout/changes:
    post:
      tags:
      - operations
      summary: Change which nodes are members
      description: |-
        A node that comes is started with an empty data folder; `GET /v1/cluster` tells its id. Put it in the place of a member that is lost (`replace`), or beside the others (`join`). A member that is to go hands over what it has first (`drain`). While one is away the others can keep all copies (`rest`). Whoever is to keep more than before copies it by itself, while everything goes on; `GET /v1/cluster/layout` tells how far that is. A majority of the members has to be there. An order that is given during a change becomes part of that change: members that are lost together leave together. If it has to wait it is refused. An order given twice changes nothing; the opposite order cancels it.

        Needs: an administrator.
      operationId: change_layout
      security:
      - basic: []
      - bearer: []
      requestBody:
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/LayoutChangeRequest'
            example:
              kind: replace
              node: 5f0c1d2e3a4b5c6d
              new_node: 8a1b2c3d4e5f6071
        required: true
      responses:
        '200':
          description: What would happen.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/LayoutChange'
              example:
                version: 2
                kind: replace
                node: 5f0c1d2e3a4b5c6d
                new_node: 8a1b2c3d4e5f6071
                joining:
                - 8a1b2c3d4e5f6071
                leaving:
                - 5f0c1d2e3a4b5c6d
                phase: copy
                slots_done: 0
                slots_total: 256
                waiting_for: []
                at_risk_count: 0
                at_risk: []
        '202':
          description: The change is decided, and goes on by itself.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/LayoutChange'
              example:
                version: 2
                kind: replace
                node: 5f0c1d2e3a4b5c6d
                new_node: 8a1b2c3d4e5f6071
                joining:
                - 8a1b2c3d4e5f6071
                leaving:
                - 5f0c1d2e3a4b5c6d
                phase: copy
                slots_done: 0
                slots_total: 256
                waiting_for: []
                at_risk_count: 0
                at_risk: []
        '400':
          $ref: '#/components/responses/400_malformed'
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '408':
          $ref: '#/components/responses/408_body-timeout'
        '409':
          $ref: '#/components/responses/409_layout-changed_would-lose-data'
        '413':
          $ref: '#/components/responses/413_too-large'
        '415':
          $ref: '#/components/responses/415_unsupported-media-type'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /v1/cluster/workers:
    get:
      tags:
      - operations
      summary: What the node does by itself, and how that goes
      description: |-
        Of the node that answers alone: ask each. Repair with a node that is away is `failing` as long as something is to be compared with it.

        Needs: an administrator.
      operationId: list_workers
      security:
      - basic: []
      - bearer: []
      responses:
        '200':
          description: The node's workers.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/WorkerPage'
              example:
                items:
                - name: repair with 5f0c1d2e3a4b5c6d
                  state: failing
                  backlog: 2
                  last_run_at: '2026-01-02T03:04:05.678Z'
                  last_error: the node does not answer
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '403':
          $ref: '#/components/responses/403_forbidden'
        '422':
          $ref: '#/components/responses/422_validation'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
  /livez:
    get:
      tags:
      - operations
      summary: Whether the node runs
      description: 'Public: needs no credentials.'
      operationId: get_liveness
      security: []
      responses:
        '200':
          description: It runs.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/Liveness'
              example:
                status: live
        '413':
          $ref: '#/components/responses/413_too-large'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_overloaded'
  /readyz:
    get:
      tags:
      - operations
      summary: Whether the node takes requests
      description: 'Public: needs no credentials.'
      operationId: get_readiness
      security: []
      responses:
        '200':
          description: It takes requests.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            application/json:
              schema:
                $ref: '#/components/schemas/Readiness'
              example:
                ready: true
        '413':
          $ref: '#/components/responses/413_too-large'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_overloaded_starting_not-ready_not-a-member'
  /metrics:
    get:
      tags:
      - operations
      summary: Numbers about the node, in Prometheus' text format
      description: |-
        Unless the setting `http.metrics` says otherwise, only a client on the node's own machine is answered without credentials. An administrator also gets the quotas of users, and their use.

        Public: needs no credentials.
      operationId: get_metrics
      security: []
      responses:
        '200':
          description: The numbers.
          headers:
            X-Request-Id:
              $ref: '#/components/headers/X-Request-Id'
          content:
            text/plain:
              schema:
                type: string
              example: |
                tertulia_http_connections 1
        '401':
          $ref: '#/components/responses/401_unauthenticated'
        '413':
          $ref: '#/components/responses/413_too-large'
        '429':
          $ref: '#/components/responses/429_rate-limited'
        '500':
          $ref: '#/components/responses/500_internal'
        '503':
          $ref: '#/components/responses/503_not-enough-replicas_overloaded'
components:
  schemas:
    ApiKeyCreated:
      type: object
      description: A new API key, with its secret.
      required:
      - api_key_id
      - name
      - secret
      - scopes
      - limited
      - created_at
      properties:
        api_key_id:
          type: string
          description: Names the key in lists.
        name:
          type: string
          description: What its owner calls it.
        secret:
          type: string
          format: password
          description: 'The secret to send as `Authorization: Bearer`; begins with `ttk_`. Shown once.'
        scopes:
          type: array
          description: All that it may do, of what its owner may.
          items:
            $ref: '#/components/schemas/Right'
        limited:
          type: boolean
          description: Whether it is limited to `scopes`; else it is its owner, in users and administration too.
        created_at:
          type: string
          format: date-time
          description: When it was made.
        expires_at:
          type: string
          format: date-time
          description: 'When it ends; absent: never.'
    ApiKeyPage:
      type: object
      description: API keys.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/ApiKeyView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    ApiKeyRequest:
      type: object
      description: A new API key.
      required:
      - name
      properties:
        name:
          type: string
          description: 'What you call it: 1 to 128 characters, no control characters.'
          minLength: 1
          maxLength: 128
        expires_at:
          type: string
          format: date-time
          description: 'When it ends. Default: never.'
        scopes:
          type: array
          description: |-
            All that the key may do, of what you may do yourself; each right once. Such a key never
            reaches users, sessions, API keys and administration, even with all rights given. Creating
            and deleting queues and granting on them need `manage`. Default: the key is you.
          items:
            $ref: '#/components/schemas/Right'
          minItems: 1
          maxItems: 6
          uniqueItems: true
      additionalProperties: false
    ApiKeyView:
      type: object
      description: An API key.
      required:
      - api_key_id
      - name
      - scopes
      - limited
      - created_at
      properties:
        api_key_id:
          type: string
          description: Names the key.
        name:
          type: string
          description: What its owner calls it.
        scopes:
          type: array
          description: All that it may do, of what its owner may.
          items:
            $ref: '#/components/schemas/Right'
        limited:
          type: boolean
          description: Whether it is limited to `scopes`; else it is its owner, in users and administration too.
        created_at:
          type: string
          format: date-time
          description: When it was made.
        expires_at:
          type: string
          format: date-time
          description: 'When it ends; absent: never.'
    Backlog:
      type: object
      description: What waits in a queue, topic or subscription, as its dispatcher last told the node that answers.
      required:
      - kind
      - name
      - owner
      - paused
      - ready
      - leased
      - delayed
      - dead
      - dead_letters
      - bytes
      - oldest_age_seconds
      - receivers_waiting
      - replicas_behind
      - in_per_second
      - out_per_second
      properties:
        kind:
          type: string
          description: '`queue`, `topic` or `subscription`; more may come.'
        name:
          type: string
          description: Its name; `topic/subscription` for a subscription.
        owner:
          type: string
          description: Its owner, or the creator of a subscription.
        paused:
          type: boolean
          description: Whether receives find nothing, by its settings.
        ready:
          type: integer
          format: int64
          description: Messages that wait to be received.
        leased:
          type: integer
          format: int64
          description: Messages under a running lease.
        delayed:
          type: integer
          format: int64
          description: Messages that are not due yet.
        dead:
          type: integer
          format: int64
          description: Messages that died here and stay here.
        dead_letters:
          type: integer
          format: int64
          description: As `dead`; but all its messages if it is the `dead_letter` queue of another.
        bytes:
          type: integer
          format: int64
          description: Bytes of all its messages, as kept.
        oldest_age_seconds:
          type: integer
          format: int64
          description: 'Seconds since the oldest message was sent that is ready or leased; 0: there is none.'
        receivers_waiting:
          type: integer
          format: int64
          description: Receivers that wait for messages.
        replicas_behind:
          type: integer
          format: int64
          description: Replicas that are away or behind.
        in_per_second:
          type: number
          format: double
          description: Messages that were stored, per second, over the last 10 to 20 seconds.
        out_per_second:
          type: number
          format: double
          description: Messages that were settled, expired, moved or purged, per second, over that time.
        age_ms:
          type: integer
          format: int64
          description: |-
            How old these counts are. Absent: no node has counted it, and it is shown as empty. Nodes count what was used
            since they started, and soon after a start all that has messages.
    BacklogKind:
      type: string
      description: What a row of backlogs stands for.
      enum:
      - queue
      - topic
      - subscription
    BacklogPage:
      type: object
      description: A page of backlogs.
      required:
      - items
      - total_count
      - age_ms
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/Backlog'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
        total_count:
          type: integer
          format: int64
          description: Items on all pages.
        age_ms:
          type: integer
          format: int64
          description: How long ago the node asked the members for their counts.
    BacklogSort:
      type: string
      description: The order of backlogs. Names ascend; numbers descend, and equal ones go by name.
      enum:
      - name
      - ready
      - leased
      - delayed
      - dead
      - dead_letters
      - bytes
      - oldest_age
    BrowsedMessage:
      type: object
      description: A message that was looked at; nothing about it has changed.
      required:
      - id
      - content_type
      - attributes
      - sender
      - sent_at
      - receive_count
      - failure_count
      - state
      - explanation
      properties:
        id:
          type: string
          description: Names the message.
        body:
          type: string
          description: The body, if it was sent as text and is asked for.
        body_base64:
          type: string
          description: 'The body, if it was sent as bytes and is asked for: standard base64 with padding.'
        content_type:
          type: string
          description: What the body is.
        attributes:
          type: object
          description: The sender's words about it.
          additionalProperties:
            type: string
        routing_key:
          type: string
          description: Words by which filters choose.
        group:
          type: string
          description: Its group.
        sender:
          type: string
          description: 'Who sent it: the authenticated name.'
        sent_at:
          type: string
          format: date-time
          description: When it was sent.
        receive_count:
          type: integer
          format: int32
          description: Leases so far.
        failure_count:
          type: integer
          format: int32
          description: Leases that expired or were released as failed.
        state:
          type: string
          description: '`ready`, `leased`, `delayed` or `dead`. More may come.'
        ready_at:
          type: string
          format: date-time
          description: When a delayed one is due.
        leased_by:
          type: string
          description: Who has a leased one.
        lease_expires_at:
          type: string
          format: date-time
          description: When the lease of a leased one ends, by the node's clock.
        topic:
          type: string
          description: The topic that it was published to, when it came by a link.
        dead_letter:
          description: Where and why it died, if it did.
          allOf:
          - $ref: '#/components/schemas/DeadLetterInfo'
        traceparent:
          type: string
          description: The header `traceparent` of the request that sent it, if that had one (W3C Trace Context).
        explanation:
          type: string
          description: Why it is or is not handed out, for people.
    ClusterView:
      type: object
      description: The cluster, as the node sees it that answers.
      required:
      - cluster_id
      - node
      - version
      - layout_version
      - healthy
      - problems
      - members
      properties:
        cluster_id:
          type: string
          description: Names the cluster.
        node:
          type: string
          description: The node that answers.
        version:
          type: string
          description: Its release.
        layout_version:
          type: integer
          format: int64
          description: 'The version of the layout: which nodes are members.'
        healthy:
          type: boolean
          description: Whether there are no problems.
        problems:
          type: array
          description: What is wrong, in words.
          items:
            type: string
        members:
          type: array
          description: The nodes, by id.
          items:
            $ref: '#/components/schemas/MemberView'
    DeadLetterInfo:
      type: object
      description: Where and why a message died.
      required:
      - queue
      - reason
      - died_at
      properties:
        queue:
          type: string
          description: The queue in which it died.
        reason:
          type: string
          description: |-
            `max_failures`: it failed as often as its queue allows. `poison`: a consumer said so.
            `expired`: its time was over. More may come.
        detail:
          type: string
          description: The last `reason` that a consumer gave when it released it as `failed` or `poison`.
        died_at:
          type: string
          format: date-time
          description: When it died.
    DeletionMode:
      type: string
      description: What becomes of the messages of a queue that is deleted.
      enum:
      - discard
      - drain
      - refuse
    Durability:
      type: string
      description: How many copies must be on disk before a send is answered.
      enum:
      - quorum
      - all
    ExtendItem:
      type: object
      description: A lease to extend.
      required:
      - receipt
      - lease_seconds
      properties:
        receipt:
          type: string
          description: Its receipt.
          minLength: 1
          maxLength: 512
        lease_seconds:
          type: integer
          format: int32
          description: Seconds from now until the lease ends.
          minimum: 1
          maximum: 43200
      additionalProperties: false
    GrantPage:
      type: object
      description: Grants, by user.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/GrantView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    GrantRequest:
      type: object
      description: What a user may do with a queue or a topic from now on; replaces what was granted before.
      required:
      - rights
      properties:
        rights:
          type: array
          description: |-
            The rights, each once. On a queue: `send`, `receive`, `browse`, `manage`; on a topic:
            `publish`, `subscribe`, `manage`.
          items:
            $ref: '#/components/schemas/Right'
          minItems: 1
          maxItems: 4
          uniqueItems: true
      additionalProperties: false
    GrantView:
      type: object
      description: What a user may do with a queue or a topic.
      required:
      - username
      - rights
      - granted_by
      - granted_at
      properties:
        username:
          type: string
          description: 'Who: a user''s name, or `*` for every user.'
        rights:
          type: array
          description: What.
          items:
            $ref: '#/components/schemas/Right'
        granted_by:
          type: string
          description: Who granted it.
        granted_at:
          type: string
          format: date-time
          description: When.
    History:
      type: object
      description: The counts of the last hour, or since the node started that answers.
      required:
      - step_seconds
      - samples
      properties:
        step_seconds:
          type: integer
          format: int64
          description: Seconds from one sample to the next.
        samples:
          type: array
          description: The samples, the oldest first.
          items:
            $ref: '#/components/schemas/Sample'
    LayoutChange:
      type: object
      description: A change of the layout.
      required:
      - version
      - kind
      - node
      - joining
      - leaving
      - phase
      - slots_done
      - slots_total
      - waiting_for
      - at_risk_count
      - at_risk
      properties:
        version:
          type: integer
          format: int64
          description: The version of the layout that it begins with.
        kind:
          description: What was ordered last.
          allOf:
          - $ref: '#/components/schemas/LayoutChangeKind'
        node:
          type: string
          description: The node that the last order named.
        new_node:
          type: string
          description: 'With `replace`: who comes.'
        joining:
          type: array
          description: All nodes that come by this change.
          items:
            type: string
        leaving:
          type: array
          description: All members that leave by it.
          items:
            type: string
        phase:
          type: string
          description: |-
            `copy`: whoever is to keep more copies that, and the members as they were go on by themselves;
            `switch`: for some seconds the members before and after decide together; `done`: the layout is as
            ordered. More may come.
        slots_done:
          type: integer
          format: int32
          description: Slots of which everything is copied.
        slots_total:
          type: integer
          format: int32
          description: Slots that others are to keep.
        waiting_for:
          type: array
          description: Who is in the way, in words, and how many queues and topics that node still has to copy.
          items:
            type: string
        at_risk_count:
          type: integer
          format: int64
          description: |-
            How many queues and topics have most of their copies on members that leave or rest. If these members are
            lost, the latest messages may be lost.
        at_risk:
          type: array
          description: The first 100 of these by name, like `queues/orders`; `users and names` stands for all else.
          items:
            type: string
    LayoutChangeKind:
      type: string
      description: A kind of change.
      enum:
      - replace
      - join
      - drain
      - remove
      - weights
      - rest
    LayoutChangeRequest:
      type: object
      description: An order to change the layout. During a change it becomes part of that change, or is refused if it has to wait.
      required:
      - kind
      - node
      properties:
        kind:
          description: The kind of change.
          allOf:
          - $ref: '#/components/schemas/LayoutChangeKind'
        node:
          type: string
          description: The id of the node that comes or leaves, or gets another weight.
          pattern: ^[0-9a-f]{16}$
        new_node:
          type: string
          description: 'With `replace`: the id of the node that takes the place of `node`: one that runs and is no member.'
          pattern: ^[0-9a-f]{16}$
        weight:
          type: integer
          format: int32
          description: |-
            With `weights`, and with `join` if it is not 1: how much of everything `node` keeps, beside the
            others.
          minimum: 1
          maximum: 16
        accept_loss:
          type: boolean
          description: |-
            Whether messages may be given up that only `node` had, or it and other lost members that leave.
            Default: false.
        dry_run:
          type: boolean
          description: 'Only tell what would happen. Default: false.'
      additionalProperties: false
    LayoutMember:
      type: object
      description: A member of the layout.
      required:
      - node
      - zone
      - weight
      - resting
      properties:
        node:
          type: string
          description: Its id.
        zone:
          type: string
          description: Where its machine stands (`cluster.zone`); empty if it does not say. Copies are spread over zones.
        weight:
          type: integer
          format: int32
          description: 'How much of everything it keeps, beside the others: with 2 twice as much as with 1.'
        resting:
          type: boolean
          description: |-
            Whether it was away for so long that the others keep all copies. Once it is back it copies its
            share anew, and rests until that is done.
    LayoutView:
      type: object
      description: 'The layout: which nodes are members, and keep copies.'
      required:
      - version
      - replicas
      - slots
      - members
      properties:
        version:
          type: integer
          format: int64
          description: 'Rises with each step of each change; 1: as the cluster was born.'
        replicas:
          type: integer
          format: int32
          description: |-
            Copies of everything named, where there are as many members. Queues and topics have their own
            number of `replicas`.
        slots:
          type: integer
          format: int32
          description: Parts into which everything is divided; each has its own order of members.
        members:
          type: array
          description: The members.
          items:
            $ref: '#/components/schemas/LayoutMember'
        change:
          description: 'The change under way; absent: there is none.'
          allOf:
          - $ref: '#/components/schemas/LayoutChange'
    LeaseExtension:
      type: object
      description: A longer lease.
      required:
      - lease_seconds
      properties:
        lease_seconds:
          type: integer
          format: int32
          description: Seconds from now until the lease ends.
          minimum: 1
          maximum: 43200
      additionalProperties: false
    LeaseView:
      type: object
      description: A lease, extended.
      required:
      - receipt
      - lease_expires_at
      - lease_remaining_ms
      - fence
      properties:
        receipt:
          type: string
          description: 'The receipt: it stays the same.'
        lease_expires_at:
          type: string
          format: date-time
          description: When the lease ends, by the node's clock.
        lease_remaining_ms:
          type: integer
          format: int32
          description: The same in milliseconds from the answer.
        fence:
          type: integer
          format: int64
          description: Rises with every lease of the message.
    LinkView:
      type: object
      description: A subscription that delivers into the queue.
      required:
      - topic
      - subscription
      properties:
        topic:
          type: string
          description: The topic that it reads.
        subscription:
          type: string
          description: Its name.
    Liveness:
      type: object
      description: The node runs.
      required:
      - status
      properties:
        status:
          type: string
          description: '`live`; more may come.'
    MemberView:
      type: object
      description: A node of the cluster.
      required:
      - node
      - address
      - zone
      - state
      - role
      - version
      - streams
      - under_replicated
      - under_replicated_seconds
      - disk
      - streams_to_copy
      - clock_ahead_seconds
      - damaged
      properties:
        node:
          type: string
          description: Its id.
        address:
          type: string
          description: The host and port where clients connect to it; empty while that is not known.
        zone:
          type: string
          description: Where its machine stands (`cluster.zone`); empty if it does not say.
        state:
          type: string
          description: |-
            `alive`; `suspect`: gossip and calls disagree about it; `dead`: it does not answer. More may
            come.
        role:
          type: string
          description: |-
            `member`: keeps copies and votes; `draining`: is about to leave, alive or not; `joining`: is
            about to be a member, and copies its share; `learner`: is about to take a member's place, and
            copies what that one had; `gateway`: serves clients, or would, but keeps no copies. More may come.
        version:
          type: string
          description: Its release; empty while that is not known.
        streams:
          type: integer
          format: int32
          description: Queues and topics of which it keeps copies.
        under_replicated:
          type: integer
          format: int32
          description: Queues and topics of which it may lack what the node that answers has.
        under_replicated_seconds:
          type: integer
          format: int64
          description: For how many seconds that is so of the oldest of these.
        disk:
          type: string
          description: '`ok`; `low`: its disk will be full soon; `full`: it stores nothing that is sent. More may come.'
        streams_to_copy:
          type: integer
          format: int32
          description: Queues and topics that it has to keep by the last change of the layout, and has not copied yet.
        clock_ahead_seconds:
          type: integer
          format: int64
          description: 'How far its clock is ahead of the cluster''s; below 0: behind. Small differences are 0.'
        damaged:
          type: boolean
          description: Whether damage was found on its disk; its log says what is damaged.
    MessageInclude:
      type: string
      description: What else a list of messages shall show.
      enum:
      - body
    MessagePage:
      type: object
      description: Messages, in dispatch order.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/BrowsedMessage'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    MessageState:
      type: string
      description: What a message is doing.
      enum:
      - ready
      - leased
      - delayed
      - dead
    MoveRequest:
      type: object
      description: Which messages go into which other queue.
      required:
      - to
      properties:
        to:
          type: string
          description: Another queue of the same owner.
          minLength: 1
          maxLength: 128
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        max_messages:
          type: integer
          format: int32
          description: 'Messages at most, the oldest first. Default: 100.'
          minimum: 1
          maximum: 1000
        message_ids:
          type: array
          description: Only these messages, instead of the oldest.
          items:
            type: string
          minItems: 1
          maxItems: 100
          uniqueItems: true
      additionalProperties: false
    Ordering:
      type: string
      description: In which order messages are received.
      enum:
      - best_effort
      - group
    OutgoingMessage:
      type: object
      description: 'A message to send: either `body` or `body_base64`.'
      properties:
        body:
          type: string
          description: The body as text. The empty text is a body.
        body_base64:
          type: string
          description: 'The body as bytes: standard base64 with padding.'
          pattern: ^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$
        content_type:
          type: string
          description: |-
            What the body is. Default: `text/plain;charset=utf-8`, with `body_base64`
            `application/octet-stream`.
          minLength: 1
          maxLength: 255
          pattern: ^[ -~]*$
        attributes:
          type: object
          description: 'Your own words about it: keys of `[A-Za-z0-9._-]{1,128}`, values of at most 1024 bytes.'
          additionalProperties:
            type: string
          maxProperties: 32
        routing_key:
          type: string
          description: Words joined by `.`, by which filters of subscriptions choose.
          minLength: 1
          maxLength: 255
          pattern: ^[^.]+(\.[^.]+)*$
        group:
          type: string
          description: |-
            Messages of one group are handed out one at a time and in order, where the queue is ordered
            by group.
          minLength: 1
          maxLength: 128
        dedup_id:
          type: string
          description: |-
            Your own name for it: sent again under this name, within the queue's `dedup_seconds`, it
            is stored once. Replaces the request's `Idempotency-Key` for this message.
          minLength: 1
          maxLength: 128
        delay_seconds:
          type: integer
          format: int32
          description: 'Seconds until it is due; at most the queue''s retention. Default: the queue''s.'
          minimum: 0
          maximum: 315360000
        deliver_at:
          type: string
          format: date-time
          description: 'When it is due, instead of `delay_seconds`: a repeat under the same key says the same.'
        ttl_seconds:
          type: integer
          format: int32
          description: |-
            Seconds from now after which it is dropped: more than its delay, at most the queue's retention.
            Default: the retention, from when it is due.
          minimum: 1
          maximum: 315360000
      additionalProperties: false
    Owned:
      type: string
      description: What becomes of the queues of a user who is deleted.
      enum:
      - refuse
      - delete
      - transfer
    PublishResponse:
      type: object
      description: What became of the messages, at least one of which is stored.
      required:
      - results
      - failed_count
      properties:
        results:
          type: array
          description: One per message, in order.
          items:
            $ref: '#/components/schemas/PublishResult'
        failed_count:
          type: integer
          format: int32
          description: How many are not known to be stored.
    PublishResult:
      type: object
      description: What became of one message.
      required:
      - index
      - status
      - retryable
      - matched_subscriptions
      properties:
        index:
          type: integer
          format: int32
          description: Its place in the request, from 0.
        status:
          type: string
          description: |-
            `stored`: it is safe. `duplicate`: it was, under the same key. `failed`: it will never be
            delivered. `unknown`: it may or may not be. More may come.
        id:
          type: string
          description: The message's id, when it is stored.
        replicas:
          type: integer
          format: int32
          description: Copies on disk when this was answered.
        code:
          type: string
          description: 'Why it is not stored: a problem''s code.'
        detail:
          type: string
          description: The same for people.
        retryable:
          type: boolean
          description: Whether publishing it once more may succeed.
        matched_subscriptions:
          type: integer
          format: int32
          description: Subscriptions that get it.
    PurgeResult:
      type: object
      description: What a purge has done.
      required:
      - purged_count
      - approximate
      properties:
        purged_count:
          type: integer
          format: int64
          description: Messages that were taken out.
        approximate:
          type: boolean
          description: Whether that is an estimate.
    QueueConfig:
      type: object
      description: A queue's settings. In requests every field is optional; answers have them all.
      properties:
        lease_seconds:
          type: integer
          format: int32
          description: 'Seconds of a lease where the receiver says nothing. Default: 30.'
          minimum: 1
          maximum: 43200
        max_message_bytes:
          type: integer
          format: int32
          description: 'Bytes of one message: body, attributes and content type. Default: 1048576.'
          minimum: 1
          maximum: 16777216
        replicas:
          type: integer
          format: int32
          description: 'Copies of each message, as far as there are nodes. Fixed once the queue exists. Default: 3.'
          minimum: 1
          maximum: 7
        retention_seconds:
          type: integer
          format: int32
          description: 'Seconds until a message is dropped, settled or not, from when it is due. Default: 1209600, two weeks.'
          minimum: 60
          maximum: 315360000
        delay_seconds:
          type: integer
          format: int32
          description: |-
            Seconds until a message may be received where its sender says nothing; at most
            `retention_seconds`. Default: 0.
          minimum: 0
          maximum: 315360000
        max_failures:
          type: integer
          format: int32
          description: |-
            Failures after which a message becomes a dead letter; 0: never. A lease that expires is a
            failure. Default: 10.
          minimum: 0
          maximum: 1000
        backoff_min_seconds:
          type: integer
          format: int32
          description: |-
            Seconds until a message comes again after its first failure, and twice as long after each
            next one; at most `backoff_max_seconds`. Default: 1.
          minimum: 0
          maximum: 86400
        backoff_max_seconds:
          type: integer
          format: int32
          description: 'The longest such pause, in seconds. Default: 600.'
          minimum: 0
          maximum: 86400
        dedup_seconds:
          type: integer
          format: int32
          description: 'Seconds for which the key of a send is remembered; 0: keys are refused. Default: 600.'
          minimum: 0
          maximum: 604800
        max_in_flight:
          type: integer
          format: int32
          description: 'Messages under lease at once. Default: 120000.'
          minimum: 1
          maximum: 1000000
        max_bytes:
          type: integer
          format: int64
          description: 'Bytes of all messages; 0: no limit. Default: 0.'
          minimum: 0
          maximum: 9007199254740991
        ordering:
          description: 'In which order messages are received. Fixed once the queue exists. Default: `best_effort`.'
          allOf:
          - $ref: '#/components/schemas/Ordering'
        dead_letter:
          type: string
          description: |-
            A queue of the same owner that takes the dead letters; absent in answers when there is
            none, empty in requests to have none. Default: they stay in place.
          maxLength: 128
          pattern: ^([A-Za-z0-9][A-Za-z0-9._-]{0,127})?$
        paused:
          type: boolean
          description: 'Receives find nothing. Default: false.'
        max_renewal_seconds:
          type: integer
          format: int32
          description: |-
            Seconds for which the broker renews the lease of a message that it has pushed to an event
            stream or a WebSocket, while the connection lives; 0: it does not. Default: 1800.
          minimum: 0
          maximum: 43200
        dead_letter_expired:
          type: boolean
          description: |-
            A message whose `ttl_seconds` or `retention_seconds` is over becomes a dead letter instead of
            being dropped. Default: false.
    QueueInclude:
      type: string
      description: What else a list of queues shall show.
      enum:
      - stats
    QueuePage:
      type: object
      description: Queues, by name.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/QueueView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    QueueStats:
      type: object
      description: How many messages a queue, or a subscription, has, and who keeps them.
      required:
      - ready
      - leased
      - delayed
      - dead
      - bytes
      - oldest_age_seconds
      - receivers_waiting
      - replicas
      - approximate
      properties:
        ready:
          type: integer
          format: int64
          description: Waiting to be received, or for an older one of their group.
        leased:
          type: integer
          format: int64
          description: Under a running lease.
        delayed:
          type: integer
          format: int64
          description: Not due yet.
        dead:
          type: integer
          format: int64
          description: Dead letters.
        bytes:
          type: integer
          format: int64
          description: Bytes of all of them, as kept.
        oldest_age_seconds:
          type: integer
          format: int64
          description: 'Age of the oldest, in seconds; 0: there is none.'
        receivers_waiting:
          type: integer
          format: int32
          description: Receivers that wait for a message.
        replicas:
          type: array
          description: The nodes that keep a copy.
          items:
            $ref: '#/components/schemas/ReplicaView'
        approximate:
          type: boolean
          description: |-
            Whether the replicas do not agree yet, or one did not answer: then each number is the middle
            of what they say.
    QueueView:
      type: object
      description: A queue.
      required:
      - name
      - owner
      - state
      - created_at
      - updated_at
      - etag
      - my_rights
      - config
      properties:
        name:
          type: string
          description: The name.
        owner:
          type: string
          description: Who may delete it.
        state:
          type: string
          description: |-
            `live`, or `draining`: it takes no messages and is deleted when the last one is settled.
            More may come.
        created_at:
          type: string
          format: date-time
          description: When it was created.
        updated_at:
          type: string
          format: date-time
          description: When its settings or grants last changed.
        etag:
          type: string
          description: Names this version of the queue, for `If-Match`.
        my_rights:
          type: array
          description: What you may do with it.
          items:
            $ref: '#/components/schemas/Right'
        config:
          description: 'Its settings, every field present: may be sent back as they are.'
          allOf:
          - $ref: '#/components/schemas/QueueConfig'
        stats:
          description: How many messages it has; in lists only when asked for.
          allOf:
          - $ref: '#/components/schemas/QueueStats'
        linked_from:
          type: array
          description: The subscriptions that deliver into it; absent when there is none.
          items:
            $ref: '#/components/schemas/LinkView'
    Readiness:
      type: object
      description: The node takes requests.
      required:
      - ready
      properties:
        ready:
          type: boolean
          description: 'Always true: a node that is not ready answers 503.'
        problems:
          type: array
          description: 'Problems of the node''s disk, in words. The node takes requests all the same. Absent: there are none.'
          items:
            type: string
    ReceiveFrom:
      type: string
      description: Which messages a receive is for.
      enum:
      - ready
      - dead
    ReceiveRequest:
      type: object
      description: A wish for messages.
      properties:
        max_messages:
          type: integer
          format: int32
          description: 'Messages wanted; fewer may come. Default: 1.'
          minimum: 1
          maximum: 100
        wait_seconds:
          type: integer
          format: int32
          description: 'Seconds to wait for the first message. Default: 0.'
          minimum: 0
          maximum: 30
        lease_seconds:
          type: integer
          format: int32
          description: 'Seconds of the lease. Default: the queue''s.'
          minimum: 1
          maximum: 43200
        auto_ack:
          type: boolean
          description: |-
            Settled before the answer leaves: delivered at most once, without a receipt.
            Default: false.
        from:
          description: 'Which messages. Default: `ready`.'
          allOf:
          - $ref: '#/components/schemas/ReceiveFrom'
      additionalProperties: false
    ReceiveResponse:
      type: object
      description: Messages under lease.
      required:
      - messages
      properties:
        messages:
          type: array
          description: The messages; none when the queue had none.
          items:
            $ref: '#/components/schemas/ReceivedMessage'
    ReceivedMessage:
      type: object
      description: 'A message under lease: `body` or `body_base64`, as it was sent.'
      required:
      - id
      - content_type
      - attributes
      - sender
      - sent_at
      - receive_count
      - failure_count
      - fence
      properties:
        id:
          type: string
          description: Names the message.
        receipt:
          type: string
          description: Settles this lease; absent only with `auto_ack`.
        body:
          type: string
          description: The body, if it was sent as text.
        body_base64:
          type: string
          description: 'The body, if it was sent as bytes: standard base64 with padding.'
        content_type:
          type: string
          description: What the body is.
        attributes:
          type: object
          description: The sender's words about it.
          additionalProperties:
            type: string
        routing_key:
          type: string
          description: Words by which filters choose.
        group:
          type: string
          description: Its group.
        sender:
          type: string
          description: 'Who sent it: the authenticated name.'
        sent_at:
          type: string
          format: date-time
          description: When it was sent.
        receive_count:
          type: integer
          format: int32
          description: Leases so far; above 1 somebody may have worked on it.
        failure_count:
          type: integer
          format: int32
          description: Leases that expired or were released as failed.
        fence:
          type: integer
          format: int64
          description: 'Rises with every lease of the message: store it with your result and refuse a lower one.'
        lease_expires_at:
          type: string
          format: date-time
          description: When the lease ends, by the node's clock.
        lease_remaining_ms:
          type: integer
          format: int32
          description: The same in milliseconds from the answer.
        topic:
          type: string
          description: The topic that it was published to, when it came by a link.
        dead_letter:
          description: Where and why it died, if it did.
          allOf:
          - $ref: '#/components/schemas/DeadLetterInfo'
        traceparent:
          type: string
          description: The header `traceparent` of the request that sent it, if that had one (W3C Trace Context).
    RedriveRequest:
      type: object
      description: A wish to have dead letters ready again.
      properties:
        max_messages:
          type: integer
          format: int32
          description: 'Messages at most, the oldest first. Default: 100.'
          minimum: 1
          maximum: 1000
        message_ids:
          type: array
          description: Only these messages, instead of the oldest.
          items:
            type: string
          minItems: 1
          maxItems: 100
          uniqueItems: true
      additionalProperties: false
    RedriveResult:
      type: object
      description: What a redrive or a move has done.
      required:
      - moved_count
      - remaining_count
      - skipped_count
      properties:
        moved_count:
          type: integer
          format: int64
          description: Messages that were brought back or moved.
        remaining_count:
          type: integer
          format: int64
          description: 'Messages that are left to move: repeat until it is 0.'
        skipped_count:
          type: integer
          format: int64
          description: |-
            Dead letters that stay, because they are leased, the queue or subscription in which they died is
            gone, or you may not send there; and named messages that are no dead letters.
    Registration:
      type: object
      description: A new user.
      required:
      - username
      - password
      properties:
        username:
          type: string
          description: The name, unique in the cluster; not `me`.
          minLength: 1
          maxLength: 128
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        password:
          type: string
          format: password
          description: 8 to 128 characters, and not the name.
          minLength: 8
          maxLength: 128
        setup_token:
          type: string
          format: password
          description: |-
            For the first administrator: the text of the file `setup-token` in the data folder of any node.
            Not needed on the machine of a node that listens on a loopback address.
      additionalProperties: false
    ReleaseItem:
      type: object
      description: A lease to give back.
      required:
      - receipt
      properties:
        receipt:
          type: string
          description: Its receipt.
          minLength: 1
          maxLength: 512
        outcome:
          description: 'How it went. Default: `handed_back`.'
          allOf:
          - $ref: '#/components/schemas/ReleaseOutcome'
        delay_seconds:
          type: integer
          format: int32
          description: |-
            Seconds until it is due again; at most the queue's retention. Default: 0; after `failed`
            the queue's back-off.
          minimum: 0
          maximum: 315360000
        reason:
          type: string
          description: |-
            Why, for people: at most 1024 characters. After `failed` and `poison` it is kept, sealed, and
            shown as `detail` of the dead letter, if the message dies.
          minLength: 0
          maxLength: 1024
      additionalProperties: false
    ReleaseOutcome:
      type: string
      description: How a lease was given back.
      enum:
      - handed_back
      - failed
      - poison
    ReleaseRequest:
      type: object
      description: A lease to give back.
      properties:
        outcome:
          description: 'How it went. Default: `handed_back`.'
          allOf:
          - $ref: '#/components/schemas/ReleaseOutcome'
        delay_seconds:
          type: integer
          format: int32
          description: |-
            Seconds until it is due again; at most the queue's retention. Default: 0; after `failed`
            the queue's back-off.
          minimum: 0
          maximum: 315360000
        reason:
          type: string
          description: |-
            Why, for people: at most 1024 characters. After `failed` and `poison` it is kept, sealed, and
            shown as `detail` of the dead letter, if the message dies.
          minLength: 0
          maxLength: 1024
      additionalProperties: false
    ReplicaView:
      type: object
      description: A node that keeps a copy of a queue, or of a subscription's topic.
      required:
      - node
      - state
      properties:
        node:
          type: string
          description: The node.
        state:
          type: string
          description: |-
            `in_sync`: it has what the others have; `behind`: for a few seconds that could not be seen;
            `unreachable`: it does not answer the node that you asked. More may come.
    RescheduleRequest:
      type: object
      description: 'Another time for a delayed message: either `delay_seconds` or `deliver_at`.'
      properties:
        delay_seconds:
          type: integer
          format: int32
          description: Seconds from now until it is due; at most the queue's retention.
          minimum: 0
          maximum: 315360000
        deliver_at:
          type: string
          format: date-time
          description: When it is due.
      additionalProperties: false
    RescheduleResult:
      type: object
      description: A delayed message with its new time.
      required:
      - id
      - ready_at
      properties:
        id:
          type: string
          description: Its new id; the old one names nothing any more.
        ready_at:
          type: string
          format: date-time
          description: When it is due.
    Right:
      type: string
      description: Something that one may do with a queue or a topic.
      enum:
      - send
      - receive
      - browse
      - publish
      - subscribe
      - manage
    Role:
      type: string
      description: What a user may be beside a user.
      enum:
      - admin
    Sample:
      type: object
      description: What some queues and subscriptions held at a time, and how fast that changed just before.
      required:
      - at
      - ready
      - leased
      - delayed
      - dead
      - bytes
      - oldest_age_seconds
      - in_per_second
      - out_per_second
      properties:
        at:
          type: string
          format: date-time
          description: The time.
        ready:
          type: integer
          format: int64
          description: Messages that waited to be received.
        leased:
          type: integer
          format: int64
          description: Messages under a running lease.
        delayed:
          type: integer
          format: int64
          description: Messages that were not due yet.
        dead:
          type: integer
          format: int64
          description: Dead messages that stay where they died.
        bytes:
          type: integer
          format: int64
          description: Bytes of all of them, as kept.
        oldest_age_seconds:
          type: integer
          format: int64
          description: 'Seconds since the oldest was sent that was ready or leased; 0: there was none.'
        in_per_second:
          type: number
          format: double
          description: Messages that were stored, per second. A published message counts once for each subscription.
        out_per_second:
          type: number
          format: double
          description: Messages that were settled, expired, moved or purged, per second.
    SendRequest:
      type: object
      description: Messages to send, 1 to 100.
      required:
      - messages
      properties:
        messages:
          type: array
          description: The messages, judged one by one.
          items:
            $ref: '#/components/schemas/OutgoingMessage'
          minItems: 1
          maxItems: 100
      additionalProperties: false
    SendResponse:
      type: object
      description: What became of the messages, at least one of which is stored.
      required:
      - results
      - failed_count
      properties:
        results:
          type: array
          description: One per message, in order.
          items:
            $ref: '#/components/schemas/SendResult'
        failed_count:
          type: integer
          format: int32
          description: How many are not known to be stored.
    SendResult:
      type: object
      description: What became of one message.
      required:
      - index
      - status
      - retryable
      properties:
        index:
          type: integer
          format: int32
          description: Its place in the request, from 0.
        status:
          type: string
          description: |-
            `stored`: it is safe. `duplicate`: an earlier send under the same key had stored it.
            `failed`: it will never be delivered. `unknown`: it may or may not be. More may come.
        id:
          type: string
          description: The message's id, when it is stored, now or before.
        replicas:
          type: integer
          format: int32
          description: Copies on disk when this was answered.
        code:
          type: string
          description: 'Why it is not stored: a problem''s code.'
        detail:
          type: string
          description: The same for people.
        retryable:
          type: boolean
          description: Whether sending it once more may succeed.
    SessionCreated:
      type: object
      description: 'A new session: the token is the connection.'
      required:
      - token
      - session_id
      - username
      - expires_at
      properties:
        token:
          type: string
          format: password
          description: 'The secret to send as `Authorization: Bearer`; begins with `tts_`. Shown once.'
        session_id:
          type: string
          description: Names the session in lists.
        username:
          type: string
          description: Whose it is.
        expires_at:
          type: string
          format: date-time
          description: When it ends by itself.
    SessionPage:
      type: object
      description: Sessions.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/SessionView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    SessionRequest:
      type: object
      description: A login.
      required:
      - username
      - password
      properties:
        username:
          type: string
          description: The user's name.
          minLength: 1
          maxLength: 128
        password:
          type: string
          format: password
          description: The user's password.
          minLength: 1
          maxLength: 128
        ttl_seconds:
          type: integer
          format: int32
          description: 'Seconds until the session ends by itself. Default: 43200 (12 hours).'
          minimum: 60
          maximum: 2592000
        bind_ip:
          type: boolean
          description: 'Whether the session is valid only from the address that logs in. Default: false.'
      additionalProperties: false
    SessionView:
      type: object
      description: A session.
      required:
      - session_id
      - username
      - created_at
      - expires_at
      - address
      - current
      properties:
        session_id:
          type: string
          description: Names the session.
        username:
          type: string
          description: Whose it is.
        created_at:
          type: string
          format: date-time
          description: When it began.
        expires_at:
          type: string
          format: date-time
          description: When it ends by itself.
        address:
          type: string
          description: The address that logged in.
        current:
          type: boolean
          description: Whether this request came by it.
    SettlementAction:
      type: string
      description: What was asked for a receipt.
      enum:
      - ack
      - extend
      - release
    SettlementRequest:
      type: object
      description: |-
        Many leases to settle: 1 to 1000 receipts. One that is named twice is judged twice, in the order
        `ack`, `extend`, `release`.
      properties:
        ack:
          type: array
          description: Receipts to acknowledge.
          items:
            maxLength: 512
            minLength: 1
            type: string
          maxItems: 1000
        extend:
          type: array
          description: Leases to extend.
          items:
            $ref: '#/components/schemas/ExtendItem'
          minItems: 0
          maxItems: 1000
        release:
          type: array
          description: Leases to give back.
          items:
            $ref: '#/components/schemas/ReleaseItem'
          minItems: 0
          maxItems: 1000
      additionalProperties: false
    SettlementResponse:
      type: object
      description: The verdicts on all receipts.
      required:
      - results
      - failed_count
      properties:
        results:
          type: array
          description: 'One per receipt: acks, then extends, then releases, each in request order.'
          items:
            $ref: '#/components/schemas/SettlementResult'
        failed_count:
          type: integer
          format: int32
          description: How many are not `done`.
    SettlementResult:
      type: object
      description: The verdict on one receipt.
      required:
      - action
      - index
      - receipt
      - status
      properties:
        action:
          description: What was asked.
          allOf:
          - $ref: '#/components/schemas/SettlementAction'
        index:
          type: integer
          format: int32
          description: Its place in that list, from 0.
        receipt:
          type: string
          description: The receipt.
        status:
          type: string
          description: |-
            `done`; `lost`: the lease has ended; `invalid`: no receipt of this queue; `unknown`: no
            majority confirmed it in time, repeat it; `refused`: see `code`. More may come.
        lease_expires_at:
          type: string
          format: date-time
          description: When an extended lease ends.
        lease_remaining_ms:
          type: integer
          format: int32
          description: The same in milliseconds from the answer.
        code:
          type: string
          description: 'Why it is not done: a problem''s code.'
        detail:
          type: string
          description: The same for people.
    SubscriptionConfig:
      type: object
      description: A subscription's settings. In requests every field is optional; answers have all that apply.
      properties:
        filter:
          description: |-
            Which messages it wants; all conditions must hold. Fixed once the subscription exists.
            Default: all messages.
          allOf:
          - $ref: '#/components/schemas/SubscriptionFilter'
        start:
          description: 'Where it begins. Fixed once the subscription exists. Default: `new`.'
          allOf:
          - $ref: '#/components/schemas/SubscriptionStart'
        deliver_to:
          type: string
          description: |-
            The queue that its messages are moved into. Fixed once the subscription exists. Default:
            none, they are received from the subscription.
          minLength: 1
          maxLength: 128
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
        lease_seconds:
          type: integer
          format: int32
          description: 'Seconds of a lease where the receiver says nothing. Default: 30.'
          minimum: 1
          maximum: 43200
        max_failures:
          type: integer
          format: int32
          description: 'Failures after which a message is dead; 0: never. Default: 10.'
          minimum: 0
          maximum: 1000
        backoff_min_seconds:
          type: integer
          format: int32
          description: |-
            Seconds until a message is due again after its first failure; twice as long after each
            next one. Default: 1.
          minimum: 0
          maximum: 86400
        backoff_max_seconds:
          type: integer
          format: int32
          description: 'The longest such pause. Default: 600.'
          minimum: 0
          maximum: 86400
        max_in_flight:
          type: integer
          format: int32
          description: 'Messages under lease at once. Default: 120000.'
          minimum: 1
          maximum: 1000000
        dead_letter:
          type: string
          description: |-
            The queue of its creator that takes the dead letters; the empty text: none. Default: none,
            they stay in place.
          maxLength: 128
          pattern: ^([A-Za-z0-9][A-Za-z0-9._-]{0,127})?$
        paused:
          type: boolean
          description: 'Receives find nothing, and nothing is moved. Default: false.'
        max_renewal_seconds:
          type: integer
          format: int32
          description: |-
            Seconds for which the broker renews the lease of a message that it has pushed to an event
            stream or a WebSocket, while the connection lives; 0: it does not. Default: 1800.
          minimum: 0
          maximum: 43200
    SubscriptionFilter:
      type: object
      description: 'Which messages a subscription wants: all conditions must hold.'
      properties:
        routing_key:
          type: string
          description: |-
            Up to 16 words joined by `.`: `*` stands for exactly one word, `#` for any number. Default: any
            routing key, or none.
          minLength: 1
          maxLength: 255
        attributes:
          type: object
          description: 'Attributes that a message must have, with these values. Default: none.'
          additionalProperties:
            type: string
          maxProperties: 32
    SubscriptionPage:
      type: object
      description: Subscriptions, by name.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/SubscriptionView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    SubscriptionStart:
      type: string
      description: Where a subscription begins.
      enum:
      - new
      - earliest
    SubscriptionView:
      type: object
      description: A subscription.
      required:
      - topic
      - name
      - owner
      - status
      - created_at
      - updated_at
      - etag
      - config
      properties:
        topic:
          type: string
          description: The topic that it reads.
        name:
          type: string
          description: The name, unique among those of its topic.
        owner:
          type: string
          description: 'Who made it: the only one who receives from it.'
        status:
          type: string
          description: |-
            `active`, or `suspended`: its creator lacks a right now, and nothing is delivered. More may
            come.
        status_detail:
          type: string
          description: What is missing where it is not active, for people.
        created_at:
          type: string
          format: date-time
          description: When it was created.
        updated_at:
          type: string
          format: date-time
          description: When its settings last changed.
        etag:
          type: string
          description: Names this version of the subscription, for `If-Match`.
        config:
          description: 'Its settings, every field present that applies: may be sent back as they are.'
          allOf:
          - $ref: '#/components/schemas/SubscriptionConfig'
        stats:
          description: How many messages wait for it; only where one subscription is looked at, not in lists.
          allOf:
          - $ref: '#/components/schemas/QueueStats'
    TopicConfig:
      type: object
      description: A topic's settings. In requests every field is optional; answers have them all.
      properties:
        max_message_bytes:
          type: integer
          format: int32
          description: 'Bytes of one message: body, attributes and content type. Default: 1048576.'
          minimum: 1
          maximum: 16777216
        replicas:
          type: integer
          format: int32
          description: 'Copies of each message, as far as there are nodes. Fixed once the topic exists. Default: 3.'
          minimum: 1
          maximum: 7
        retention_seconds:
          type: integer
          format: int32
          description: 'Seconds after which a message that is not settled is dropped. Default: 1209600.'
          minimum: 60
          maximum: 315360000
        dedup_seconds:
          type: integer
          format: int32
          description: |-
            Seconds for which the key of a publish is remembered; 0: keys are refused. A subscription that
            delivers into a queue takes an equal message under the same key for the same one for about two
            minutes, and as long as it waits in the queue. Default: 600.
          minimum: 0
          maximum: 604800
        max_bytes:
          type: integer
          format: int64
          description: 'Bytes of all messages; 0: no limit. Default: 0.'
          minimum: 0
          maximum: 9007199254740991
    TopicDeletionMode:
      type: string
      description: Whether a topic goes that still has messages.
      enum:
      - discard
      - refuse
    TopicInclude:
      type: string
      description: What else a list of topics shall show.
      enum:
      - stats
    TopicPage:
      type: object
      description: Topics, by name.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/TopicView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    TopicStats:
      type: object
      description: What a topic keeps.
      required:
      - messages
      - bytes
      - approximate
      properties:
        messages:
          type: integer
          format: int64
          description: Messages that some subscription has not settled, each counted once.
        bytes:
          type: integer
          format: int64
          description: Bytes of all of them, as kept.
        approximate:
          type: boolean
          description: 'Whether these are estimates: a purge is still being carried out.'
    TopicView:
      type: object
      description: A topic.
      required:
      - name
      - owner
      - created_at
      - updated_at
      - etag
      - my_rights
      - config
      - subscription_count
      properties:
        name:
          type: string
          description: The name.
        owner:
          type: string
          description: Who may delete it.
        created_at:
          type: string
          format: date-time
          description: When it was created.
        updated_at:
          type: string
          format: date-time
          description: When its settings or grants last changed.
        etag:
          type: string
          description: Names this version of the topic, for `If-Match`.
        my_rights:
          type: array
          description: What you may do with it.
          items:
            $ref: '#/components/schemas/Right'
        config:
          description: 'Its settings, every field present: may be sent back as they are.'
          allOf:
          - $ref: '#/components/schemas/TopicConfig'
        subscription_count:
          type: integer
          format: int32
          description: How many subscriptions it has, also those that you may not see.
        stats:
          description: What it keeps; in lists only when asked for.
          allOf:
          - $ref: '#/components/schemas/TopicStats'
    TrialRequest:
      type: object
      description: A message as filters see it, and a filter to try it against.
      properties:
        routing_key:
          type: string
          description: 'The message''s routing key. Default: none.'
          minLength: 1
          maxLength: 255
          pattern: ^[^.]+(\.[^.]+)*$
        attributes:
          type: object
          description: 'The message''s attributes. Default: none.'
          additionalProperties:
            type: string
          maxProperties: 32
        filter:
          description: A filter that no subscription needs to have yet.
          allOf:
          - $ref: '#/components/schemas/SubscriptionFilter'
      additionalProperties: false
    TrialResult:
      type: object
      description: The filters that the message of a trial passes.
      required:
      - subscriptions
      properties:
        subscriptions:
          type: array
          description: The subscriptions that would get the message, of those that you may see.
          items:
            type: string
        filter_matches:
          type: boolean
          description: Whether the message passes the request's `filter`; absent without one.
    UserPage:
      type: object
      description: Users, by name.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/UserView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    UserPatch:
      type: object
      description: |-
        Changes to a user: what is absent stays. Yourself: the password only, with `current_password`.
        A new password, or `disabled`, ends the user's other sessions; a new password also the API keys.
      properties:
        password:
          type: string
          format: password
          description: 'The new password: 8 to 128 characters, and not the name.'
          minLength: 8
          maxLength: 128
        current_password:
          type: string
          format: password
          description: The password until now; administrators changing others do without it.
          minLength: 1
          maxLength: 128
        roles:
          type: array
          description: All roles from now on (administrators only).
          items:
            $ref: '#/components/schemas/Role'
          minItems: 0
          maxItems: 1
        disabled:
          type: boolean
          description: Whether no credential of the user is accepted (administrators only).
        keep_api_keys:
          type: boolean
          description: 'With a new password: the user''s API keys stay valid. Default: false.'
        quotas:
          description: New quotas (administrators only). An absent one stays, and 0 removes one.
          allOf:
          - $ref: '#/components/schemas/UserQuotas'
      additionalProperties: false
    UserQuotas:
      type: object
      description: |-
        Limits that an administrator has set for a user. Beyond one, requests are answered 429, with the quota's
        name in `errors`.
      properties:
        messages:
          type: integer
          format: int64
          description: Messages in all queues and topics that the user owns, whoever has sent them.
          minimum: 0
          maximum: 9007199254740991
        bytes:
          type: integer
          format: int64
          description: Bytes of these messages.
          minimum: 0
          maximum: 9007199254740991
        queues:
          type: integer
          format: int64
          description: Queues and topics that the user owns.
          minimum: 0
          maximum: 9007199254740991
        requests_per_second:
          type: integer
          format: int64
          description: Requests and WebSocket frames in a second, at each node.
          minimum: 0
          maximum: 9007199254740991
    UserUsage:
      type: object
      description: What the queues and topics of a user hold. The count may be a second old.
      required:
      - messages
      - bytes
      - queues
      properties:
        messages:
          type: integer
          format: int64
          description: Messages, dead letters included.
        bytes:
          type: integer
          format: int64
          description: Bytes of these messages, as they are kept.
        queues:
          type: integer
          format: int64
          description: Queues and topics.
    UserView:
      type: object
      description: A user.
      required:
      - username
      - roles
      - disabled
      - created_at
      - updated_at
      - etag
      properties:
        username:
          type: string
          description: The name.
        roles:
          type: array
          description: What the user is beside a user.
          items:
            $ref: '#/components/schemas/Role'
        disabled:
          type: boolean
          description: Whether no credential of the user is accepted.
        quotas:
          description: 'The user''s quotas; absent: there are none.'
          allOf:
          - $ref: '#/components/schemas/UserQuotas'
        usage:
          description: What the user holds. Only from `get_user`, and from `get_current_user` if there are quotas.
          allOf:
          - $ref: '#/components/schemas/UserUsage'
        created_at:
          type: string
          format: date-time
          description: When the user was registered.
        updated_at:
          type: string
          format: date-time
          description: When the user was last changed.
        etag:
          type: string
          description: Names this version of the user, for `If-Match`.
    WorkerPage:
      type: object
      description: The workers of the node that answers.
      required:
      - items
      properties:
        items:
          type: array
          description: The items, in order.
          items:
            $ref: '#/components/schemas/WorkerView'
        next_cursor:
          type: string
          description: Asks for the next page as `cursor`; absent on the last one.
    WorkerView:
      type: object
      description: What the node does by itself, again and again, and how that goes.
      required:
      - name
      - state
      - backlog
      properties:
        name:
          type: string
          description: What it is for. More may come.
        state:
          type: string
          description: |-
            `idle`; `busy`; `failing`: its last round met an obstacle, and it goes on trying. More may
            come.
        backlog:
          type: integer
          format: int64
          description: How much is left to do, as far as it counts that.
        last_run_at:
          type: string
          format: date-time
          description: When it ended its last round; absent before the first.
        last_error:
          type: string
          description: The last obstacle since the node started, overcome or not.
    FieldError:
      type: object
      description: One fault of a request.
      required:
      - field
      - message
      - code
      properties:
        field:
          type: string
          description: 'Where: `messages[3].body`, `query.limit`, `header.If-Match`, `path.queue`.'
        message:
          type: string
          description: What is wrong with it, for people.
        code:
          type: string
          description: A word to branch on; more may come.
    Problem:
      type: object
      description: 'RFC 9457 problem details: the body of every answer that is not a success.'
      required:
      - type
      - title
      - status
      - detail
      - code
      - request_id
      - node
      - retryable
      properties:
        type:
          type: string
          description: Names the kind of problem; ends in `code`.
        title:
          type: string
          description: What the code means; the same at each occurrence.
        status:
          type: integer
          format: int32
          description: The HTTP status.
        detail:
          type: string
          description: What happened this time, for people.
        code:
          type: string
          description: The word to branch on; more may come.
        request_id:
          type: string
          description: Names the request in the node's log.
        node:
          type: string
          description: The node that answered.
        retryable:
          type: boolean
          description: Whether the same request may succeed later.
        outcome:
          type: string
          description: |-
            What became of a write: `not_stored` (it will never be seen) or `unknown` (it may or may
            not have happened); more may come.
        retry_after_seconds:
          type: integer
          format: int32
          description: When to come back, in whole seconds; the same as the header `Retry-After`.
        errors:
          type: array
          description: The fields, headers and parameters at fault, at least the first.
          items:
            $ref: '#/components/schemas/FieldError'
  responses:
    400_malformed:
      description: '`malformed`: The request or its body cannot be read.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            malformed:
              $ref: '#/components/examples/malformed'
    401_bad-credentials:
      description: '`bad-credentials`: Wrong user name or password.'
      headers:
        WWW-Authenticate:
          $ref: '#/components/headers/WWW-Authenticate'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            bad-credentials:
              $ref: '#/components/examples/bad-credentials'
    401_unauthenticated:
      description: '`unauthenticated`: No valid credentials.'
      headers:
        WWW-Authenticate:
          $ref: '#/components/headers/WWW-Authenticate'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            unauthenticated:
              $ref: '#/components/examples/unauthenticated'
    403_forbidden:
      description: '`forbidden`: The right is missing.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            forbidden:
              $ref: '#/components/examples/forbidden'
    403_forbidden_not-owner:
      description: |-
        `forbidden`: The right is missing.

        `not-owner`: Only the owner may do this.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            forbidden:
              $ref: '#/components/examples/forbidden'
            not-owner:
              $ref: '#/components/examples/not-owner'
    403_forbidden_registration-closed:
      description: |-
        `forbidden`: The right is missing.

        `registration-closed`: Only administrators register users here.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            forbidden:
              $ref: '#/components/examples/forbidden'
            registration-closed:
              $ref: '#/components/examples/registration-closed'
    404_api-key-not-found:
      description: '`api-key-not-found`: No such API key.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            api-key-not-found:
              $ref: '#/components/examples/api-key-not-found'
    404_queue-not-found:
      description: '`queue-not-found`: No such queue.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            queue-not-found:
              $ref: '#/components/examples/queue-not-found'
    404_queue-not-found_message-not-found:
      description: |-
        `queue-not-found`: No such queue.

        `message-not-found`: No such message.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            queue-not-found:
              $ref: '#/components/examples/queue-not-found'
            message-not-found:
              $ref: '#/components/examples/message-not-found'
    404_queue-not-found_topic-not-found:
      description: |-
        `queue-not-found`: No such queue.

        `topic-not-found`: No such topic.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            queue-not-found:
              $ref: '#/components/examples/queue-not-found'
            topic-not-found:
              $ref: '#/components/examples/topic-not-found'
    404_queue-not-found_topic-not-found_subscription-not-found_message-not-found:
      description: |-
        `queue-not-found`: No such queue.

        `topic-not-found`: No such topic.

        `subscription-not-found`: No such subscription.

        `message-not-found`: No such message.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            queue-not-found:
              $ref: '#/components/examples/queue-not-found'
            topic-not-found:
              $ref: '#/components/examples/topic-not-found'
            subscription-not-found:
              $ref: '#/components/examples/subscription-not-found'
            message-not-found:
              $ref: '#/components/examples/message-not-found'
    404_session-not-found:
      description: '`session-not-found`: No such session.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            session-not-found:
              $ref: '#/components/examples/session-not-found'
    404_topic-not-found:
      description: '`topic-not-found`: No such topic.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            topic-not-found:
              $ref: '#/components/examples/topic-not-found'
    404_topic-not-found_subscription-not-found:
      description: |-
        `topic-not-found`: No such topic.

        `subscription-not-found`: No such subscription.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            topic-not-found:
              $ref: '#/components/examples/topic-not-found'
            subscription-not-found:
              $ref: '#/components/examples/subscription-not-found'
    404_topic-not-found_subscription-not-found_message-not-found:
      description: |-
        `topic-not-found`: No such topic.

        `subscription-not-found`: No such subscription.

        `message-not-found`: No such message.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            topic-not-found:
              $ref: '#/components/examples/topic-not-found'
            subscription-not-found:
              $ref: '#/components/examples/subscription-not-found'
            message-not-found:
              $ref: '#/components/examples/message-not-found'
    404_user-not-found:
      description: '`user-not-found`: No such user.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            user-not-found:
              $ref: '#/components/examples/user-not-found'
    404_user-not-found_queue-not-found:
      description: |-
        `user-not-found`: No such user.

        `queue-not-found`: No such queue.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            user-not-found:
              $ref: '#/components/examples/user-not-found'
            queue-not-found:
              $ref: '#/components/examples/queue-not-found'
    404_user-not-found_topic-not-found:
      description: |-
        `user-not-found`: No such user.

        `topic-not-found`: No such topic.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            user-not-found:
              $ref: '#/components/examples/user-not-found'
            topic-not-found:
              $ref: '#/components/examples/topic-not-found'
    408_body-timeout:
      description: '`body-timeout`: The body did not arrive in time.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            body-timeout:
              $ref: '#/components/examples/body-timeout'
    409_delivers-to-queue:
      description: '`delivers-to-queue`: The subscription delivers into a queue.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            delivers-to-queue:
              $ref: '#/components/examples/delivers-to-queue'
    409_draining:
      description: '`draining`: The queue is being drained.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            draining:
              $ref: '#/components/examples/draining'
    409_draining_not-delayed:
      description: |-
        `draining`: The queue is being drained.

        `not-delayed`: The message is not delayed.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            draining:
              $ref: '#/components/examples/draining'
            not-delayed:
              $ref: '#/components/examples/not-delayed'
    409_layout-changed_would-lose-data:
      description: |-
        `layout-changed`: Another change of the layout is under way.

        `would-lose-data`: Messages may be lost for good.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            layout-changed:
              $ref: '#/components/examples/layout-changed'
            would-lose-data:
              $ref: '#/components/examples/would-lose-data'
    409_lease-lost:
      description: '`lease-lost`: The lease has ended and another may have begun.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            lease-lost:
              $ref: '#/components/examples/lease-lost'
    409_lease-lost_delivers-to-queue:
      description: |-
        `lease-lost`: The lease has ended and another may have begun.

        `delivers-to-queue`: The subscription delivers into a queue.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            lease-lost:
              $ref: '#/components/examples/lease-lost'
            delivers-to-queue:
              $ref: '#/components/examples/delivers-to-queue'
    409_name-taken:
      description: '`name-taken`: The name is taken.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            name-taken:
              $ref: '#/components/examples/name-taken'
    409_name-taken_config-differs:
      description: |-
        `name-taken`: The name is taken.

        `config-differs`: It exists with other settings.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            name-taken:
              $ref: '#/components/examples/name-taken'
            config-differs:
              $ref: '#/components/examples/config-differs'
    409_name-taken_config-differs_draining:
      description: |-
        `name-taken`: The name is taken.

        `config-differs`: It exists with other settings.

        `draining`: The queue is being drained.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            name-taken:
              $ref: '#/components/examples/name-taken'
            config-differs:
              $ref: '#/components/examples/config-differs'
            draining:
              $ref: '#/components/examples/draining'
    409_not-empty:
      description: '`not-empty`: The queue or topic is not empty.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            not-empty:
              $ref: '#/components/examples/not-empty'
    409_not-leased:
      description: '`not-leased`: The message is not leased.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            not-leased:
              $ref: '#/components/examples/not-leased'
    409_not-leased_delivers-to-queue:
      description: |-
        `not-leased`: The message is not leased.

        `delivers-to-queue`: The subscription delivers into a queue.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            not-leased:
              $ref: '#/components/examples/not-leased'
            delivers-to-queue:
              $ref: '#/components/examples/delivers-to-queue'
    409_still-owns:
      description: '`still-owns`: The user still owns queues or topics.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            still-owns:
              $ref: '#/components/examples/still-owns'
    412_precondition-failed:
      description: '`precondition-failed`: It has changed since it was read.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            precondition-failed:
              $ref: '#/components/examples/precondition-failed'
    413_too-large:
      description: '`too-large`: The request or a message is too large.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            too-large:
              $ref: '#/components/examples/too-large'
    415_unsupported-media-type:
      description: '`unsupported-media-type`: The body must be application/json.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            unsupported-media-type:
              $ref: '#/components/examples/unsupported-media-type'
    422_validation:
      description: '`validation`: A field, header or parameter is wrong.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            validation:
              $ref: '#/components/examples/validation'
    422_validation_idempotency-mismatch:
      description: |-
        `validation`: A field, header or parameter is wrong.

        `idempotency-mismatch`: Another message was sent under this key.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            validation:
              $ref: '#/components/examples/validation'
            idempotency-mismatch:
              $ref: '#/components/examples/idempotency-mismatch'
    422_validation_idempotency-mismatch_unroutable:
      description: |-
        `validation`: A field, header or parameter is wrong.

        `idempotency-mismatch`: Another message was sent under this key.

        `unroutable`: No subscription wants the message.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            validation:
              $ref: '#/components/examples/validation'
            idempotency-mismatch:
              $ref: '#/components/examples/idempotency-mismatch'
            unroutable:
              $ref: '#/components/examples/unroutable'
    422_validation_receipt-invalid:
      description: |-
        `validation`: A field, header or parameter is wrong.

        `receipt-invalid`: This is no receipt of this queue.
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            validation:
              $ref: '#/components/examples/validation'
            receipt-invalid:
              $ref: '#/components/examples/receipt-invalid'
    429_rate-limited:
      description: '`rate-limited`: Too many attempts.'
      headers:
        Retry-After:
          $ref: '#/components/headers/Retry-After'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            rate-limited:
              $ref: '#/components/examples/rate-limited'
    429_rate-limited_in-flight-limit:
      description: |-
        `rate-limited`: Too many attempts.

        `in-flight-limit`: Too many messages are under lease.
      headers:
        Retry-After:
          $ref: '#/components/headers/Retry-After'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            rate-limited:
              $ref: '#/components/examples/rate-limited'
            in-flight-limit:
              $ref: '#/components/examples/in-flight-limit'
    429_rate-limited_quota:
      description: |-
        `rate-limited`: Too many attempts.

        `quota`: A limit is reached.
      headers:
        Retry-After:
          $ref: '#/components/headers/Retry-After'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            rate-limited:
              $ref: '#/components/examples/rate-limited'
            quota:
              $ref: '#/components/examples/quota'
    500_internal:
      description: '`internal`: Something is broken here.'
      headers:
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            internal:
              $ref: '#/components/examples/internal'
    503_not-enough-replicas_overloaded:
      description: |-
        `not-enough-replicas`: Not enough replicas answered.

        `overloaded`: Too much work at once.
      headers:
        Retry-After:
          $ref: '#/components/headers/Retry-After'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            not-enough-replicas:
              $ref: '#/components/examples/not-enough-replicas'
            overloaded:
              $ref: '#/components/examples/overloaded'
    503_overloaded:
      description: '`overloaded`: Too much work at once.'
      headers:
        Retry-After:
          $ref: '#/components/headers/Retry-After'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            overloaded:
              $ref: '#/components/examples/overloaded'
    503_overloaded_starting_not-ready_not-a-member:
      description: |-
        `overloaded`: Too much work at once.

        `starting`: The node is starting.

        `not-ready`: The node is not ready.

        `not-a-member`: The node is no member of the cluster.
      headers:
        Retry-After:
          $ref: '#/components/headers/Retry-After'
        X-Request-Id:
          $ref: '#/components/headers/X-Request-Id'
      content:
        application/problem+json:
          schema:
            $ref: '#/components/schemas/Problem'
          examples:
            overloaded:
              $ref: '#/components/examples/overloaded'
            starting:
              $ref: '#/components/examples/starting'
            not-ready:
              $ref: '#/components/examples/not-ready'
            not-a-member:
              $ref: '#/components/examples/not-a-member'
  examples:
    malformed:
      summary: The request or its body cannot be read
      value:
        type: https://tertulia.dev/problems/malformed
        title: The request or its body cannot be read
        status: 400
        detail: the request or its body cannot be read
        code: malformed
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    unauthenticated:
      summary: No valid credentials
      value:
        type: https://tertulia.dev/problems/unauthenticated
        title: No valid credentials
        status: 401
        detail: no valid credentials
        code: unauthenticated
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    bad-credentials:
      summary: Wrong user name or password
      value:
        type: https://tertulia.dev/problems/bad-credentials
        title: Wrong user name or password
        status: 401
        detail: wrong user name or password
        code: bad-credentials
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    forbidden:
      summary: The right is missing
      value:
        type: https://tertulia.dev/problems/forbidden
        title: The right is missing
        status: 403
        detail: the right is missing
        code: forbidden
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    not-owner:
      summary: Only the owner may do this
      value:
        type: https://tertulia.dev/problems/not-owner
        title: Only the owner may do this
        status: 403
        detail: only the owner may do this
        code: not-owner
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    registration-closed:
      summary: Only administrators register users here
      value:
        type: https://tertulia.dev/problems/registration-closed
        title: Only administrators register users here
        status: 403
        detail: only administrators register users here
        code: registration-closed
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    user-not-found:
      summary: No such user
      value:
        type: https://tertulia.dev/problems/user-not-found
        title: No such user
        status: 404
        detail: no such user
        code: user-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    session-not-found:
      summary: No such session
      value:
        type: https://tertulia.dev/problems/session-not-found
        title: No such session
        status: 404
        detail: no such session
        code: session-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    api-key-not-found:
      summary: No such API key
      value:
        type: https://tertulia.dev/problems/api-key-not-found
        title: No such API key
        status: 404
        detail: no such api key
        code: api-key-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    queue-not-found:
      summary: No such queue
      value:
        type: https://tertulia.dev/problems/queue-not-found
        title: No such queue
        status: 404
        detail: no such queue
        code: queue-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    topic-not-found:
      summary: No such topic
      value:
        type: https://tertulia.dev/problems/topic-not-found
        title: No such topic
        status: 404
        detail: no such topic
        code: topic-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    subscription-not-found:
      summary: No such subscription
      value:
        type: https://tertulia.dev/problems/subscription-not-found
        title: No such subscription
        status: 404
        detail: no such subscription
        code: subscription-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    message-not-found:
      summary: No such message
      value:
        type: https://tertulia.dev/problems/message-not-found
        title: No such message
        status: 404
        detail: no such message
        code: message-not-found
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    body-timeout:
      summary: The body did not arrive in time
      value:
        type: https://tertulia.dev/problems/body-timeout
        title: The body did not arrive in time
        status: 408
        detail: the body did not arrive in time
        code: body-timeout
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
    name-taken:
      summary: The name is taken
      value:
        type: https://tertulia.dev/problems/name-taken
        title: The name is taken
        status: 409
        detail: the name is taken
        code: name-taken
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    config-differs:
      summary: It exists with other settings
      value:
        type: https://tertulia.dev/problems/config-differs
        title: It exists with other settings
        status: 409
        detail: it exists with other settings
        code: config-differs
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    lease-lost:
      summary: The lease has ended and another may have begun
      value:
        type: https://tertulia.dev/problems/lease-lost
        title: The lease has ended and another may have begun
        status: 409
        detail: the lease has ended and another may have begun
        code: lease-lost
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    not-empty:
      summary: The queue or topic is not empty
      value:
        type: https://tertulia.dev/problems/not-empty
        title: The queue or topic is not empty
        status: 409
        detail: the queue or topic is not empty
        code: not-empty
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    still-owns:
      summary: The user still owns queues or topics
      value:
        type: https://tertulia.dev/problems/still-owns
        title: The user still owns queues or topics
        status: 409
        detail: the user still owns queues or topics
        code: still-owns
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    draining:
      summary: The queue is being drained
      value:
        type: https://tertulia.dev/problems/draining
        title: The queue is being drained
        status: 409
        detail: the queue is being drained
        code: draining
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    not-delayed:
      summary: The message is not delayed
      value:
        type: https://tertulia.dev/problems/not-delayed
        title: The message is not delayed
        status: 409
        detail: the message is not delayed
        code: not-delayed
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    not-leased:
      summary: The message is not leased
      value:
        type: https://tertulia.dev/problems/not-leased
        title: The message is not leased
        status: 409
        detail: the message is not leased
        code: not-leased
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    delivers-to-queue:
      summary: The subscription delivers into a queue
      value:
        type: https://tertulia.dev/problems/delivers-to-queue
        title: The subscription delivers into a queue
        status: 409
        detail: the subscription delivers into a queue
        code: delivers-to-queue
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    layout-changed:
      summary: Another change of the layout is under way
      value:
        type: https://tertulia.dev/problems/layout-changed
        title: Another change of the layout is under way
        status: 409
        detail: another change of the layout is under way
        code: layout-changed
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    would-lose-data:
      summary: Messages may be lost for good
      value:
        type: https://tertulia.dev/problems/would-lose-data
        title: Messages may be lost for good
        status: 409
        detail: messages may be lost for good
        code: would-lose-data
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    precondition-failed:
      summary: It has changed since it was read
      value:
        type: https://tertulia.dev/problems/precondition-failed
        title: It has changed since it was read
        status: 412
        detail: it has changed since it was read
        code: precondition-failed
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    too-large:
      summary: The request or a message is too large
      value:
        type: https://tertulia.dev/problems/too-large
        title: The request or a message is too large
        status: 413
        detail: the request or a message is too large
        code: too-large
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    unsupported-media-type:
      summary: The body must be application/json
      value:
        type: https://tertulia.dev/problems/unsupported-media-type
        title: The body must be application/json
        status: 415
        detail: the body must be application/json
        code: unsupported-media-type
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    validation:
      summary: A field, header or parameter is wrong
      value:
        type: https://tertulia.dev/problems/validation
        title: A field, header or parameter is wrong
        status: 422
        detail: 'messages[0].body: either body or body_base64 is required'
        code: validation
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
        errors:
        - field: messages[0].body
          message: either body or body_base64 is required
          code: required
    idempotency-mismatch:
      summary: Another message was sent under this key
      value:
        type: https://tertulia.dev/problems/idempotency-mismatch
        title: Another message was sent under this key
        status: 422
        detail: another message was sent under this key
        code: idempotency-mismatch
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    unroutable:
      summary: No subscription wants the message
      value:
        type: https://tertulia.dev/problems/unroutable
        title: No subscription wants the message
        status: 422
        detail: no subscription wants the message
        code: unroutable
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    receipt-invalid:
      summary: This is no receipt of this queue
      value:
        type: https://tertulia.dev/problems/receipt-invalid
        title: This is no receipt of this queue
        status: 422
        detail: this is no receipt of this queue
        code: receipt-invalid
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: false
    rate-limited:
      summary: Too many attempts
      value:
        type: https://tertulia.dev/problems/rate-limited
        title: Too many attempts
        status: 429
        detail: too many attempts
        code: rate-limited
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
    in-flight-limit:
      summary: Too many messages are under lease
      value:
        type: https://tertulia.dev/problems/in-flight-limit
        title: Too many messages are under lease
        status: 429
        detail: too many messages are under lease
        code: in-flight-limit
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
    quota:
      summary: A limit is reached
      value:
        type: https://tertulia.dev/problems/quota
        title: A limit is reached
        status: 429
        detail: a limit is reached
        code: quota
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
    internal:
      summary: Something is broken here
      value:
        type: https://tertulia.dev/problems/internal
        title: Something is broken here
        status: 500
        detail: something is broken here
        code: internal
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
    not-enough-replicas:
      summary: Not enough replicas answered
      value:
        type: https://tertulia.dev/problems/not-enough-replicas
        title: Not enough replicas answered
        status: 503
        detail: 'it may or may not have happened: no majority confirmed it in time; repeat it'
        code: not-enough-replicas
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        outcome: unknown
        retry_after_seconds: 1
    overloaded:
      summary: Too much work at once
      value:
        type: https://tertulia.dev/problems/overloaded
        title: Too much work at once
        status: 503
        detail: too much work at once
        code: overloaded
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
    starting:
      summary: The node is starting
      value:
        type: https://tertulia.dev/problems/starting
        title: The node is starting
        status: 503
        detail: the node is starting
        code: starting
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
    not-ready:
      summary: The node is not ready
      value:
        type: https://tertulia.dev/problems/not-ready
        title: The node is not ready
        status: 503
        detail: the node is not ready
        code: not-ready
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
    not-a-member:
      summary: The node is no member of the cluster
      value:
        type: https://tertulia.dev/problems/not-a-member
        title: The node is no member of the cluster
        status: 503
        detail: the node is no member of the cluster
        code: not-a-member
        request_id: Zm9vYmFyYmF6cXV4MTIzNA
        node: 5f0c1d2e3a4b5c6d
        retryable: true
        retry_after_seconds: 1
  headers:
    X-Request-Id:
      description: Names the request in the node's log.
      schema:
        type: string
    ETag:
      description: Names this version of the object, for `If-Match`.
      schema:
        type: string
    WWW-Authenticate:
      description: '`Bearer`; also `Basic`, unless the request comes from a browser.'
      schema:
        type: string
    Retry-After:
      description: When to come back, in whole seconds.
      schema:
        format: int32
        type: integer
  securitySchemes:
    basic:
      description: 'Name and password, on every request: nothing to open or close.'
      scheme: basic
      type: http
    bearer:
      description: A session's token (`tts_…`) or an API key's secret (`ttk_…`).
      scheme: bearer
      type: http
