openapi: 3.0.3
info:
  title: 'Tertulia: MOM routes'
  description: |-
    The interface of the original middleware for its clients. New clients use `/v1` (see `/docs/`), which can do more.

    Parameters go into the query string; `POST` also takes them as a form or as JSON, which keeps passwords out of URLs. Every answer has a `message`, a sentence in Spanish; with `Accept: text/plain` it is the bare text. Any request may go to any node.

    The session is the `token` of `registerUser` or `loginUser`: send it as Bearer, or as the cookie `__Host-tertulia_session` that they set; a name and password by HTTP Basic work too. 401 means that there is no live session, and comes before everything else.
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
- description: The routes of the original.
  name: mom
paths:
  /registerUser:
    post:
      tags:
      - mom
      summary: Register and log in
      description: |-
        Answers a session token, which is also set as the cookie `__Host-tertulia_session`.

        Public: needs no session.
      operationId: registerUser
      security: []
      parameters:
      - description: The user's name.
        in: query
        name: username
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      - description: The password, of 8 to 128 characters.
        in: query
        name: password
        required: false
        schema:
          minLength: 1
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/RegisterUserRequest'
            example:
              password: correct horse battery
              username: alice
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/RegisterUserRequest'
            example:
              password: correct horse battery
              username: alice
      responses:
        '201':
          content:
            application/json:
              example:
                message: Bienvenido de nuevo, alice.
                token: tts_…
              schema:
                $ref: '#/components/schemas/MomSession'
            text/plain:
              example: Bienvenido de nuevo, alice.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Registration is closed.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '409':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The name is taken.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /loginUser:
    post:
      tags:
      - mom
      summary: Log in
      description: |-
        Answers a session token, which is also set as the cookie `__Host-tertulia_session`.

        Public: needs no session.
      operationId: loginUser
      security: []
      parameters:
      - description: The user's name.
        in: query
        name: username
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      - description: The password, of 8 to 128 characters.
        in: query
        name: password
        required: false
        schema:
          minLength: 1
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/LoginUserRequest'
            example:
              password: correct horse battery
              username: alice
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/LoginUserRequest'
            example:
              password: correct horse battery
              username: alice
      responses:
        '200':
          content:
            application/json:
              example:
                message: Bienvenido de nuevo, alice.
                token: tts_…
              schema:
                $ref: '#/components/schemas/MomSession'
            text/plain:
              example: Bienvenido de nuevo, alice.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The name or the password is wrong.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /logoutUser:
    post:
      tags:
      - mom
      summary: Log out
      description: |-
        Ends the session that the request carries. Without one it succeeds too.

        Public: needs no session.
      operationId: logoutUser
      security: []
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body cannot be read.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /createQueue:
    post:
      tags:
      - mom
      summary: Create a queue
      description: 'Needs: a session.'
      operationId: createQueue
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The queue's name.
        in: query
        name: nameQueue
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/CreateQueueRequest'
            example:
              nameQueue: orders
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/CreateQueueRequest'
            example:
              nameQueue: orders
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit, or the name is taken.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: An API key with scopes is of no use here.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /createTopic:
    post:
      tags:
      - mom
      summary: Create a topic
      description: 'Needs: a session.'
      operationId: createTopic
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The topic's name.
        in: query
        name: nameTopic
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/CreateTopicRequest'
            example:
              nameTopic: news
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/CreateTopicRequest'
            example:
              nameTopic: news
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The name is taken.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '409':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: It is in a state that does not allow this.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /subscribeToTopic:
    post:
      tags:
      - mom
      summary: Let a queue receive what is published on a topic
      description: |-
        In `/v1` terms: a subscription named like the queue, with `deliver_to`.

        Needs: a session.
      operationId: subscribeToTopic
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The topic's name.
        in: query
        name: nameTopic
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      - description: The queue's name.
        in: query
        name: nameQueue
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SubscribeToTopicRequest'
            example:
              nameQueue: orders
              nameTopic: news
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/SubscribeToTopicRequest'
            example:
              nameQueue: orders
              nameTopic: news
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing, there is no such topic, or you own no such queue.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: You lack the right `subscribe`.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '409':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The queue has an association already.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /vinculateQueue:
    post:
      tags:
      - mom
      summary: Bind a queue to an exchange
      description: |-
        The first binding makes the exchange. In `/v1` terms exchange `e` is the topic `exchange.e`, on which everyone may publish and subscribe until its owner says otherwise.

        Needs: a session.
      operationId: vinculateQueue
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The exchange's name.
        in: query
        name: nameExchange
        required: false
        schema:
          maxLength: 119
          minLength: 1
          pattern: ^[A-Za-z0-9._-]+$
          type: string
      - description: The queue's name.
        in: query
        name: nameQueue
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/VinculateQueueRequest'
            example:
              nameExchange: sales
              nameQueue: orders
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/VinculateQueueRequest'
            example:
              nameExchange: sales
              nameQueue: orders
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit, or you own no such queue.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The exchange's owner lets you not bind to it.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '409':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The queue has an association already.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /publishMessage:
    post:
      tags:
      - mom
      summary: Publish a message on a topic
      description: |-
        Answered once a majority of replicas has it on disk. `delivered_to` counts the subscriptions that want it.

        Needs: a session.
      operationId: publishMessage
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The topic's name.
        in: query
        name: nameTopic
        required: false
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      - description: The message, as text.
        in: query
        name: message
        required: false
        schema:
          minLength: 1
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/PublishMessageRequest'
            example:
              message: hello
              nameTopic: news
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/PublishMessageRequest'
            example:
              message: hello
              nameTopic: news
      responses:
        '200':
          content:
            application/json:
              example:
                delivered_to: 1
                id: q3vGJkT8S1m2bX0aWc5dEw
                message: Mensaje enviado.
              schema:
                $ref: '#/components/schemas/MomSent'
            text/plain:
              example: Mensaje enviado.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing, or there is no such topic.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: You lack the right `publish`.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '409':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: It is in a state that does not allow this.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /sendMessage:
    post:
      tags:
      - mom
      summary: Send a message to every queue of an exchange
      description: |-
        Answered once a majority of replicas has it on disk: every bound queue gets it, or none.

        Needs: a session.
      operationId: sendMessage
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The exchange's name.
        in: query
        name: nameExchange
        required: false
        schema:
          maxLength: 119
          minLength: 1
          pattern: ^[A-Za-z0-9._-]+$
          type: string
      - description: The message, as text.
        in: query
        name: message
        required: false
        schema:
          minLength: 1
          type: string
      requestBody:
        description: The parameters, where they are not in the query string.
        required: false
        content:
          application/json:
            schema:
              $ref: '#/components/schemas/SendMessageRequest'
            example:
              message: hello
              nameExchange: sales
          application/x-www-form-urlencoded:
            schema:
              $ref: '#/components/schemas/SendMessageRequest'
            example:
              message: hello
              nameExchange: sales
      responses:
        '200':
          content:
            application/json:
              example:
                delivered_to: 1
                id: q3vGJkT8S1m2bX0aWc5dEw
                message: Mensaje enviado.
              schema:
                $ref: '#/components/schemas/MomSent'
            text/plain:
              example: Mensaje enviado.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing, or no queue is bound to that exchange.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The exchange's owner lets you not send to it.
        '408':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body did not arrive in time.
        '409':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: It is in a state that does not allow this.
        '413':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The request or the message is too large.
        '415':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The body is neither a form nor JSON.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /getQueues:
    get:
      tags:
      - mom
      summary: List your queues
      description: 'Needs: a session.'
      operationId: getQueues
      security:
      - bearer: []
      - cookie: []
      - basic: []
      responses:
        '200':
          content:
            application/json:
              example:
                message: orders
                queues:
                - associated: news
                  messages: 3
                  nameQueue: orders
                  type: topic
              schema:
                $ref: '#/components/schemas/MomQueues'
            text/plain:
              example: orders
              schema:
                type: string
          description: Done.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: An API key with scopes is of no use here.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /getTopics:
    get:
      tags:
      - mom
      summary: List your topics
      description: 'Needs: a session.'
      operationId: getTopics
      security:
      - bearer: []
      - cookie: []
      - basic: []
      responses:
        '200':
          content:
            application/json:
              example:
                message: news
                topics:
                - nameTopic: news
                  subscribers:
                  - orders
              schema:
                $ref: '#/components/schemas/MomTopics'
            text/plain:
              example: news
              schema:
                type: string
          description: Done.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: An API key with scopes is of no use here.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /consumeMessage:
    get:
      tags:
      - mom
      summary: Take the first message of a queue
      description: |-
        It is acknowledged at once: an answer that gets lost loses the message. Use `/v1` where that matters.

        Needs: a session.
      operationId: consumeMessage
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The queue's name.
        example: orders
        in: query
        name: nameQueue
        required: true
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      responses:
        '200':
          content:
            application/json:
              example:
                empty: false
                id: q3vGJkT8S1m2bX0aWc5dEw
                message: hello
                sender: alice
              schema:
                $ref: '#/components/schemas/MomMessage'
            text/plain:
              example: hello
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The queue is unknown or not yours.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /deleteQueue:
    delete:
      tags:
      - mom
      summary: Delete a queue with its messages
      description: |-
        Its association goes with it.

        Needs: a session.
      operationId: deleteQueue
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The queue's name.
        example: orders
        in: query
        name: nameQueue
        required: true
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The queue is unknown or not yours.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
  /deleteTopic:
    delete:
      tags:
      - mom
      summary: Delete a topic with its associations
      description: |-
        Its queues stay.

        Needs: a session.
      operationId: deleteTopic
      security:
      - bearer: []
      - cookie: []
      - basic: []
      parameters:
      - description: The topic's name.
        example: news
        in: query
        name: nameTopic
        required: true
        schema:
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      responses:
        '200':
          content:
            application/json:
              example:
                message: Hecho.
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: Hecho.
              schema:
                type: string
          description: Done.
        '400':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: A parameter is missing or unfit.
        '401':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: There is no live session.
        '403':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: The topic is unknown or not yours.
        '429':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Too often, or a limit is reached.
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
        '500':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: Something is broken here.
        '503':
          content:
            application/json:
              example:
                message: 'No se pudo: vuelva a intentarlo.'
              schema:
                $ref: '#/components/schemas/MomAnswer'
            text/plain:
              example: 'No se pudo: vuelva a intentarlo.'
              schema:
                type: string
          description: 'Not enough replicas, or too much work: try again.'
          headers:
            Retry-After:
              description: When to try again, in seconds.
              schema:
                format: int32
                type: integer
components:
  schemas:
    MomAnswer:
      description: What was done.
      properties:
        message:
          description: A sentence.
          type: string
      required:
      - message
      type: object
    MomSession:
      description: A session.
      properties:
        message:
          description: A sentence.
          type: string
        token:
          description: 'Proves the session: send it as Bearer.'
          type: string
      required:
      - message
      - token
      type: object
    MomSent:
      description: A message that is stored.
      properties:
        delivered_to:
          description: How many subscriptions or queues it goes to.
          format: int32
          type: integer
        id:
          description: The message's id.
          type: string
        message:
          description: A sentence.
          type: string
      required:
      - message
      - id
      - delivered_to
      type: object
    MomMessage:
      description: A message, or none.
      properties:
        empty:
          description: Whether there was none.
          type: boolean
        id:
          description: The message's id.
          type: string
        message:
          description: The message's text, or a sentence when there is none.
          type: string
        sender:
          description: Who sent it.
          type: string
      required:
      - message
      - empty
      type: object
    MomQueue:
      description: A queue.
      properties:
        associated:
          description: The exchange or topic it is associated with, or nothing.
          type: string
        messages:
          description: Messages waiting, delayed or leased.
          format: int64
          type: integer
        nameQueue:
          description: Its name.
          type: string
        type:
          description: '`direct` (an exchange), `topic`, or nothing.'
          type: string
      required:
      - nameQueue
      - associated
      - type
      - messages
      type: object
    MomQueues:
      description: Your queues.
      properties:
        message:
          description: A sentence.
          type: string
        queues:
          items:
            $ref: '#/components/schemas/MomQueue'
          type: array
      required:
      - message
      - queues
      type: object
    MomTopic:
      description: A topic.
      properties:
        nameTopic:
          description: Its name.
          type: string
        subscribers:
          description: Its subscriptions; those made here are named like their queues.
          items:
            type: string
          type: array
      required:
      - nameTopic
      - subscribers
      type: object
    MomTopics:
      description: Your topics.
      properties:
        message:
          description: A sentence.
          type: string
        topics:
          items:
            $ref: '#/components/schemas/MomTopic'
          type: array
      required:
      - message
      - topics
      type: object
    RegisterUserRequest:
      description: The parameters of `registerUser`.
      properties:
        password:
          description: The password, of 8 to 128 characters.
          minLength: 1
          type: string
        username:
          description: The user's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    LoginUserRequest:
      description: The parameters of `loginUser`.
      properties:
        password:
          description: The password, of 8 to 128 characters.
          minLength: 1
          type: string
        username:
          description: The user's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    CreateQueueRequest:
      description: The parameters of `createQueue`.
      properties:
        nameQueue:
          description: The queue's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    CreateTopicRequest:
      description: The parameters of `createTopic`.
      properties:
        nameTopic:
          description: The topic's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    SubscribeToTopicRequest:
      description: The parameters of `subscribeToTopic`.
      properties:
        nameQueue:
          description: The queue's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
        nameTopic:
          description: The topic's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    VinculateQueueRequest:
      description: The parameters of `vinculateQueue`.
      properties:
        nameExchange:
          description: The exchange's name.
          maxLength: 119
          minLength: 1
          pattern: ^[A-Za-z0-9._-]+$
          type: string
        nameQueue:
          description: The queue's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    PublishMessageRequest:
      description: The parameters of `publishMessage`.
      properties:
        message:
          description: The message, as text.
          minLength: 1
          type: string
        nameTopic:
          description: The topic's name.
          maxLength: 128
          minLength: 1
          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$
          type: string
      type: object
    SendMessageRequest:
      description: The parameters of `sendMessage`.
      properties:
        message:
          description: The message, as text.
          minLength: 1
          type: string
        nameExchange:
          description: The exchange's name.
          maxLength: 119
          minLength: 1
          pattern: ^[A-Za-z0-9._-]+$
          type: string
      type: object
  securitySchemes:
    basic:
      description: Name and password.
      scheme: basic
      type: http
    bearer:
      description: The token of `registerUser` or `loginUser`.
      scheme: bearer
      type: http
    cookie:
      description: The same token as a cookie, which a login sets.
      in: cookie
      name: __Host-tertulia_session
      type: apiKey
