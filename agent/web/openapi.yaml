openapi: 3.1.0
info:
  title: Palisade
  version: "1"
  description: >-
    Reports the state, incidents, backups, drills and plans of one or many clusters, and accepts commands.
    Each request needs a token from `palisade web token`.
    A later release may add fields, so ignore unknown ones. Fields that end in `_ms` are times in milliseconds.
  license: { name: Apache-2.0, identifier: Apache-2.0 }
security:
  - token: []
paths:
  /v1/clusters:
    get:
      operationId: listClusters
      summary: All clusters, worst first
      parameters:
        - { name: name, in: query, description: Only clusters whose name contains this text, schema: { type: string } }
      responses:
        "200":
          description: The clusters
          content:
            application/json:
              schema:
                type: object
                required: [clusters, trouble]
                properties:
                  clusters: { type: array, items: { $ref: "#/components/schemas/Cluster" } }
                  trouble: { type: [string, "null"], description: "Why no reports arrive, or why clusters are missing" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "429": { $ref: "#/components/responses/TooMany" }
  /v1/status:
    get:
      operationId: getStatus
      summary: The state of one cluster
      parameters: [$ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The state. If it is `unknown`, `status` and `readiness` are null
          content:
            application/json:
              schema:
                type: object
                required: [cluster, problems, readiness, status]
                properties:
                  cluster: { $ref: "#/components/schemas/Cluster" }
                  problems: { type: array, description: Worst first, items: { $ref: "#/components/schemas/Finding" } }
                  readiness:
                    type: [object, "null"]
                    required: [score, parts]
                    properties:
                      score: { type: integer, minimum: 0, maximum: 100 }
                      parts: { type: array, items: { type: object } }
                      last_drill: { type: [object, "null"], required: [number, time_ms, verdict] }
                      last_proven_restore: { type: [object, "null"], required: [backup, time_ms] }
                  status:
                    type: [object, "null"]
                    description: The report of the host `seen_by`, with the fields of `palisade status --json` except `verdict`
                    required: [cluster, host, quorate, hosts, workloads]
                    properties:
                      cluster: { type: string }
                      host: { type: string }
                      quorate: { type: boolean }
                      hosts: { type: array, items: { type: object, required: [name, state] } }
                      workloads: { type: array, items: { type: object, required: [name, desired, "on"] } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/hosts/{id}:
    get:
      operationId: getHost
      summary: One host, by name
      parameters: [$ref: "#/components/parameters/Id", $ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The host
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Host" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/workloads/{id}:
    get:
      operationId: getWorkload
      summary: One workload, by name
      parameters: [$ref: "#/components/parameters/Id", $ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The workload
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Workload" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/incidents:
    get:
      operationId: listIncidents
      summary: The recent incidents of one cluster, newest first
      parameters: [$ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: At most 20 incidents
          content:
            application/json:
              schema:
                type: object
                required: [incidents]
                properties:
                  incidents: { type: array, items: { $ref: "#/components/schemas/Incident" } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/incidents/{id}:
    get:
      operationId: getIncident
      summary: One incident
      parameters: [$ref: "#/components/parameters/Id", $ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The incident
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Incident" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/backups:
    get:
      operationId: listBackups
      summary: The backups of one cluster, as reported by the hosts that run them
      parameters: [$ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The backups
          content:
            application/json:
              schema:
                type: object
                required: [backups]
                properties:
                  backups: { type: array, items: { $ref: "#/components/schemas/Backup" } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/drills:
    get:
      operationId: listDrills
      summary: The drills of one cluster, newest first
      parameters: [$ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The drills. Always empty on a server for many clusters
          content:
            application/json:
              schema:
                type: object
                required: [drills]
                properties:
                  drills: { type: array, items: { $ref: "#/components/schemas/Drill" } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/drills/{id}:
    get:
      operationId: getDrill
      summary: One drill, by number
      parameters: [$ref: "#/components/parameters/Id", $ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The drill
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Drill" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/plans:
    get:
      operationId: listPlans
      summary: The plans of one cluster
      parameters: [$ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The plans. Always empty on a server for many clusters
          content:
            application/json:
              schema:
                type: object
                required: [plans]
                properties:
                  plans: { type: array, items: { $ref: "#/components/schemas/Plan" } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/plans/{id}:
    get:
      operationId: getPlan
      summary: One plan, by name
      parameters: [$ref: "#/components/parameters/Id", $ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The plan
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Plan" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/notifications:
    get:
      operationId: listNotifications
      summary: The recent notifications of one cluster, newest first
      parameters: [$ref: "#/components/parameters/Cluster"]
      responses:
        "200":
          description: The notifications. Always empty on a server for many clusters
          content:
            application/json:
              schema:
                type: object
                required: [notifications]
                properties:
                  notifications: { type: array, items: { $ref: "#/components/schemas/Notification" } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/orders:
    get:
      operationId: listOrders
      summary: The commands submitted to this server since its machine booted, and those awaiting approval on any host, newest first
      parameters:
        - { name: cluster, in: query, description: Only the commands for this cluster, schema: { type: string } }
      responses:
        "200":
          description: At most 200 commands, without their steps
          content:
            application/json:
              schema:
                type: object
                required: [orders]
                properties:
                  orders: { type: array, items: { $ref: "#/components/schemas/Order" } }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "429": { $ref: "#/components/responses/TooMany" }
    post:
      operationId: giveOrder
      summary: Submit a command
      description: >-
        Requires the role `operate`. The role `drill` is enough for drills, and `confirm` requires `admin`. A server on a cluster host takes the
        command as separate fields. A server for many clusters accepts only `signed`.
      parameters:
        - name: Idempotency-Key
          in: header
          description: A second command with the same token and key is refused, unless the first one was rejected
          schema: { type: string, maxLength: 128 }
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/NewOrder" }
            example: { order: drain, about: b, reason: new disk }
      responses:
        "202": { $ref: "#/components/responses/Taken" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "403": { $ref: "#/components/responses/WrongRole" }
        "404": { $ref: "#/components/responses/NotFound" }
        "408": { $ref: "#/components/responses/TooSlow" }
        "409": { $ref: "#/components/responses/Rejected" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/orders/{id}:
    get:
      operationId: getOrder
      summary: One command, with the audit log records about its host or workload since then
      parameters: [$ref: "#/components/parameters/Id"]
      responses:
        "200":
          description: The command
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Order" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "404": { $ref: "#/components/responses/NotFound" }
        "429": { $ref: "#/components/responses/TooMany" }
    delete:
      operationId: withdrawOrder
      summary: Withdraw a command that is waiting for a second operator
      parameters: [$ref: "#/components/parameters/Id"]
      responses:
        "200":
          description: The command
          content:
            application/json:
              schema: { $ref: "#/components/schemas/Order" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "403": { $ref: "#/components/responses/WrongRole" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/Rejected" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/previews:
    post:
      operationId: previewOrder
      summary: Preview what a command would do, without running it. No reason is required
      parameters: [$ref: "#/components/parameters/Cluster"]
      requestBody:
        required: true
        content:
          application/json:
            schema: { $ref: "#/components/schemas/NewOrder" }
            example: { order: drain, about: b }
      responses:
        "200":
          description: Human-readable sentences
          content:
            application/json:
              schema:
                type: object
                required: [warnings, losses, consequences]
                properties:
                  warnings: { type: array, items: { type: string }, description: What the command stops or destroys }
                  losses: { type: array, items: { type: string }, description: The protection that the command removes }
                  consequences: { type: array, items: { type: string }, description: What will happen }
                  obstacle: { type: [string, "null"], description: Why the command cannot succeed }
                  evidence: { type: [string, "null"], description: "For `confirm`: the responses of the host's fence devices" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "403": { $ref: "#/components/responses/WrongRole" }
        "404": { $ref: "#/components/responses/NotFound" }
        "408": { $ref: "#/components/responses/TooSlow" }
        "413": { $ref: "#/components/responses/TooLarge" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /v1/orders/{id}/approvals:
    post:
      operationId: approveOrder
      summary: Approve a command that is waiting for a second operator
      description: Requires the role `operate`, and a different token from the one that submitted the command.
      parameters: [$ref: "#/components/parameters/Id"]
      responses:
        "202": { $ref: "#/components/responses/Taken" }
        "400": { $ref: "#/components/responses/NotValid" }
        "401": { $ref: "#/components/responses/NoToken" }
        "403": { $ref: "#/components/responses/WrongRole" }
        "404": { $ref: "#/components/responses/NotFound" }
        "409": { $ref: "#/components/responses/Rejected" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
  /metrics:
    get:
      operationId: getMetrics
      summary: Counts of refused requests, for Prometheus
      responses:
        "200":
          description: The metrics of this server
          content:
            text/plain:
              schema: { type: string }
        "401": { $ref: "#/components/responses/NoToken" }
        "429": { $ref: "#/components/responses/TooMany" }
components:
  securitySchemes:
    token: { type: http, scheme: bearer }
  parameters:
    Cluster: { name: cluster, in: query, description: The name of the cluster. Required if there are several, schema: { type: string } }
    Id: { name: id, in: path, required: true, schema: { type: string, minLength: 1 } }
  responses:
    Taken:
      description: The command was received. Its `state` shows its progress
      headers:
        Location: { description: The URL of the command, required: true, schema: { type: string } }
      content:
        application/json:
          schema: { $ref: "#/components/schemas/Order" }
    NotValid:
      description: The request is not valid
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    NoToken:
      description: The token is missing, unknown or expired
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    WrongRole:
      description: The token does not have the required role
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    NotFound:
      description: There is no such cluster, incident, drill, plan or command
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    TooSlow:
      description: The body did not arrive within 5 s
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Rejected:
      description: The command was rejected, or was already submitted
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    TooLarge:
      description: The body is larger than 16 KiB
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    TooMany:
      description: Too many invalid tokens came from this address, or too many commands were submitted
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Unavailable:
      description: No host has reported yet, or the broker is unreachable
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
  schemas:
    Problem:
      description: Problem details (RFC 9457)
      type: object
      required: [type, title, status, code, detail]
      properties:
        type: { type: string }
        title: { type: string }
        status: { type: integer }
        code: { type: string, description: "A machine-readable code, such as `wrong_role`" }
        detail: { type: string, description: "What is wrong, and how to fix it" }
    State:
      type: string
      enum: [well, planned, alarm, unknown, down]
    Cluster:
      type: object
      required: [name, state, title, for_ms, seen_by, age_ms]
      properties:
        name: { type: string }
        state: { $ref: "#/components/schemas/State" }
        title: { type: string, description: The verdict in a few words }
        for_ms: { type: [integer, "null"], description: How long the cluster has been in this state }
        seen_by: { type: [string, "null"], description: The host whose report the state is based on }
        age_ms: { type: [integer, "null"], description: The age of this report }
    Finding:
      type: object
      required: [state, what, reported_by]
      properties:
        state: { $ref: "#/components/schemas/State" }
        what: { type: string }
        for_ms: { type: integer }
        why: { type: string }
        now: { type: string, description: What the cluster is doing about it }
        remedy: { type: string, description: What an operator can do }
        reported_by: { type: array, items: { type: string } }
    Incident:
      description: The fields of `palisade why --json`, without the records
      type: object
      required: [id, host, cause, headline, since, told_by, steps, not_done, milestones]
      properties:
        id: { type: string }
        host: { type: string }
        workload: { type: string }
        cause: { type: string }
        summary:
          type: object
          required: [result, steps, notes]
          properties:
            result: { type: string }
            steps: { type: array, items: { type: object, required: [time, text] } }
            notes: { type: array, items: { type: string } }
        headline: { type: string, description: The summary in one line }
        since: { type: [string, "null"], format: date-time }
        told_by: { type: array, items: { type: string } }
        steps:
          type: array
          items:
            type: object
            required: [at_ms, by, text]
            properties:
              at_ms: { type: integer }
              by: { type: string }
              text: { type: string }
        not_done: { type: array, items: { type: string } }
        began: { type: [string, "null"], description: "The last contact with the host, or the first failure of the workload. `since` may be earlier" }
        milestones:
          type: array
          items:
            type: object
            required: [at_ms, what, detail]
            properties:
              at_ms: { type: integer, description: The time since the last contact with the lost host }
              what: { type: string }
              detail: { type: string }
    Backup:
      type: object
      required: [name, host, fresh, age_ms, backup, prove]
      properties:
        name: { type: string }
        host: { type: string }
        fresh: { type: boolean, description: False if this host's report is stale }
        age_ms: { type: integer }
        backup: { type: object, description: "The job that makes the backup, as in `jobs` of `palisade status --json`" }
        prove: { type: [object, "null"], description: The job that runs its restore test }
    DrillVerdict:
      enum: [passed, no_data, failed, aborted]
    Drill:
      type: object
      required: [number, fault, by, reason, stage, began_ms, ended_ms, verdict, aborted, failure, events, workloads]
      properties:
        number: { type: integer }
        fault:
          type: object
          required: [kind, about]
          properties:
            kind: { enum: [host, link, workload] }
            about: { type: string }
        by: { type: string }
        reason: { type: string }
        stage: { enum: [ordered, preparing, fault, ending, ended] }
        began_ms: { type: integer, description: Unix time in milliseconds }
        ended_ms: { type: [integer, "null"] }
        verdict: { oneOf: [$ref: "#/components/schemas/DrillVerdict", type: "null"] }
        aborted: { type: [string, "null"], description: Why it was ended early }
        failure: { type: [string, "null"], description: "What went wrong, apart from the workloads" }
        events: { type: array, items: { type: object, required: [time_ms, text] } }
        workloads:
          type: array
          items:
            type: object
            required: [name, verdict, recovery_ms, recovery_target_ms, loss_ms, loss_target_ms]
            properties:
              name: { type: string }
              verdict: { $ref: "#/components/schemas/DrillVerdict" }
              recovery_ms: { type: [integer, "null"], description: How long its client got no response }
              recovery_target_ms: { type: [integer, "null"] }
              loss_ms: { type: [integer, "null"], description: Only known for data that the hosts replicate }
              loss_target_ms: { type: [integer, "null"] }
              asked: { type: string, description: "The request that its client sent, and from which host" }
    Plan:
      type: object
      required: [name, about, steps, last_run]
      properties:
        name: { type: string }
        about: { type: string }
        steps: { type: array, items: { type: object, required: [words, command, done, undo] } }
        asks_time: { type: boolean, description: Whether the plan asks for a point in time to restore to }
        question: { type: [string, "null"], description: "While the plan is waiting: the id of the current question, to be sent as `question` with the answer" }
        last_run:
          type: [object, "null"]
          required: [number, by, reason, began_ms, state, host, at, undoes, steps]
          properties:
            state:
              type: object
              required: [is]
              properties:
                is: { enum: [running, asks, halted, done, undone, stopped] }
                why: { type: string, description: "The question, the reason, or the operator who ended the run" }
            at: { type: integer, description: "The index of the current step, starting at 0" }
            restores: { type: string, description: "The data that an operator has chosen: a time in UTC, `snapshot ID` or `newest`" }
            ends_on: { type: string, description: "After `plan-stop`: the host on which the program of the step may still be running" }
            takes_time: { type: boolean, description: "Whether the answer may include `at`. If the plan is asking a question, `at` is required" }
            steps:
              type: array
              items:
                type: object
                required: [words, state]
                properties:
                  state: { enum: [open, begun, failed, done, skipped, undoing, undone] }
                  result: { type: string }
    Notification:
      type: object
      required: [number, is_message, began_ms, items, acknowledged, deliveries]
      properties:
        number: { type: integer }
        is_message: { type: boolean, description: False for an incident }
        began_ms: { type: integer, description: Unix time in milliseconds }
        items: { type: array, items: { type: object, required: [event, what, more, is_over] } }
        acknowledged: { type: [array, "null"], description: Its first entry is the operator }
        deliveries:
          type: object
          description: Keyed by channel name
          additionalProperties: { type: object, required: [count, has_failed, time_ms, answer] }
    Part:
      type: object
      required: [cluster, problems, backups, incidents, orders]
      properties:
        cluster: { $ref: "#/components/schemas/Cluster" }
        problems: { type: array, items: { type: object, required: [state, what] } }
        backups:
          type: array
          description: As in `/v1/backups`
          items:
            type: object
            required: [name, snapshots]
            properties:
              snapshots: { type: array, items: { type: object, required: [id, time_ms] }, description: "For `at`, as `snapshot ID`" }
        incidents: { type: array, items: { type: object, required: [id, since, planned, headline] } }
        orders: { type: array, items: { type: object, required: [order, about, to] }, description: The commands that apply in the current state }
    Host:
      allOf:
        - $ref: "#/components/schemas/Part"
        - required: [host, runs]
          properties:
            host: { type: [object, "null"], description: As in `palisade status --json`. Null while the state is unknown }
            runs: { type: [array, "null"], items: { type: string } }
    Workload:
      allOf:
        - $ref: "#/components/schemas/Part"
        - required: [workload, outages, availability, unread_journals]
          properties:
            workload: { type: [object, "null"], description: As in `palisade status --json`. Null while the state is unknown }
            outages: { type: array, items: { type: object, required: [from_ms, until_ms, planned, why] }, description: Oldest first }
            availability:
              type: object
              required: [days_30, days_365]
              additionalProperties: { type: object, required: [known_ms, down_ms, planned_ms, outages, percent] }
            unread_journals: { type: array, items: { type: string }, description: The hosts whose outages may be missing }
    NewOrder:
      type: object
      additionalProperties: false
      properties:
        order:
          type: string
          enum: [fence, unfence, drain, undrain, maintenance-on, maintenance-off, disarm, arm, workload-stop, workload-start, acknowledge,
            site-away, site-back, drill-host, drill-link, drill-workload, drill-site, drill-site-cut, drill-stop,
            plan-run, plan-next, plan-again, plan-undo, plan-stop, notify-mute, notify-unmute,
            workload-move, workload-move-or-restart, backup-run, backup-prove, workload-unmanage, workload-manage, confirm]
        about: { type: string, maxLength: 64, description: "The host, site, workload, backup or plan, if the command is about one" }
        to: { type: string, maxLength: 64, description: "The host to which a workload moves, or which makes a backup. By default, the cluster chooses" }
        length_ms: { type: integer, minimum: 0, description: "Only for `maintenance-on`, `workload-unmanage`, `disarm` and `notify-mute`" }
        at:
          type: string
          maxLength: 200
          description: >-
            Only for `plan-run`, `plan-next` and `plan-again` of a plan that asks for a point in time. A time in the past, such as
            `2026-12-24T15:30+01:00` or `10 min ago`, or `snapshot ID`, or `newest`. A time without an offset is in the server's time zone
        question:
          type: string
          pattern: "^[0-9]+[.][0-9]+[.][0-9]+$"
          description: >-
            Only for `plan-next`, `plan-again`, `plan-undo` and `plan-stop`. The `question` of the plan that the command answers. If the plan is
            no longer asking it, the command is rejected
        reason: { type: string, maxLength: 500, description: One line for the audit log }
        checked: { type: string, maxLength: 500, description: "Only for `confirm`: how you know that the host is off" }
        even_if_on: { type: boolean, default: false, description: "Only for `confirm`: confirm even if a power device of the host reports `on`" }
        signed: { type: string, description: The output of `palisade order make` }
    Order:
      type: object
      required: [id, cluster, order, about, length_ms, reason, by, time, state, message, result, reading]
      properties:
        id: { type: string }
        cluster: { type: string }
        order: { type: string }
        about: { type: string }
        to: { type: string }
        length_ms: { type: integer }
        at: { type: [string, "null"], description: "The data that the plan restores: a time in UTC, `snapshot ID` or `newest`" }
        question: { type: [string, "null"], description: The question of a plan that the command answers }
        reason: { type: string }
        by: { type: array, items: { type: string }, description: The names of the tokens }
        time: { type: string, format: date-time }
        state:
          type: string
          enum: [waiting, sent, accepted, rejected, expired, withdrawn, unknown]
          description: "`waiting`: for a second operator. `unknown`: no response arrived, so the command may have been carried out"
        message: { type: string, description: The agent's response }
        result: { enum: [open, done, failed], description: "Whether the command has been seen to take effect. `open` always becomes `done` or `failed`" }
        reading: { type: string, description: A description of the last observed effect }
        progress: { type: [object, "null"], required: [done_bytes, total_bytes], description: The progress of a migration or a backup }
        steps:
          type: array
          items:
            type: object
            required: [time, host, text]
            properties:
              time: { type: string, format: date-time }
              host: { type: string }
              text: { type: string }
