// UI strings for the settings of queues, topics and subscriptions, as [English, Spanish].
export const SETTINGS_TEXTS = {
  settings: ["Settings", "Configuración"],
  "settings.edit": ["Edit settings", "Editar configuración"],
  "settings.of": ["Settings for “{name}”", "Configuración de «{name}»"],
  "setting.lease_seconds": ["Lease duration", "Duración de la reserva"],
  "hint.lease_seconds": [
    "How long a consumer has to process a message. With 0, the lease expires on delivery.",
    "Tiempo que tiene un consumidor para procesar un mensaje. Con 0, la reserva caduca al entregarlo.",
  ],
  "setting.max_renewal_seconds": ["Max lease renewal", "Renovación máxima de la reserva"],
  "hint.max_renewal_seconds": [
    "How long leases are renewed automatically for connected consumers.",
    "Tiempo durante el que se renuevan automáticamente las reservas de los consumidores conectados.",
  ],
  "retries.lead": ["If a delivery fails, the broker {period}.", "Si una entrega falla, el broker {period}."],
  "retries.label": ["On failure", "En caso de fallo"],
  "retries.never": ["does not retry", "no reintenta"],
  "retries.unlimited": ["retries without limit", "reintenta sin límite"],
  "retries.immediate": ["retries without waiting", "reintenta sin esperar"],
  "retries.seconds": [
    "retries for about {n} second|retries for about {n} seconds",
    "reintenta durante {n} segundo|reintenta durante unos {n} segundos",
  ],
  "retries.minutes": ["retries for about {n} minutes", "reintenta durante unos {n} minutos"],
  "retries.hours": ["retries for about {n} hours", "reintenta durante unas {n} horas"],
  "retries.days": ["retries for about {n} days", "reintenta durante unos {n} días"],
  "setting.max_failures": ["Max failures", "Máximo de fallos"],
  "hint.max_failures": [
    "Failures before a message is dead-lettered, including expired leases. 0 means no limit.",
    "Fallos antes de marcar un mensaje como fallido, incluidas las reservas vencidas. 0 significa sin límite.",
  ],
  "setting.dead_letter_queue": ["Dead-letter queue", "Cola de mensajes fallidos"],
  "hint.dead_letter_queue": [
    "Must have the same owner. If not set, dead letters stay here.",
    "Debe tener el mismo propietario. Si no se indica, los mensajes fallidos permanecen aquí.",
  ],
  "setting.backoff_min_seconds": ["Min backoff", "Espera mínima entre reintentos"],
  "hint.backoff_min_seconds": [
    "Retry delay after the first failure. Doubles with each further failure.",
    "Espera tras el primer fallo. Se duplica con cada fallo posterior.",
  ],
  "setting.backoff_max_seconds": ["Max backoff", "Espera máxima entre reintentos"],
  "hint.backoff_max_seconds": ["Upper limit for the retry delay.", "Límite superior de la espera tras un fallo."],
  "setting.max_in_flight": ["Max in flight", "Máximo en proceso"],
  "hint.max_in_flight": [
    "Limit on leased messages across all consumers.",
    "Límite de mensajes reservados entre todos los consumidores.",
  ],
  "setting.max_in_flight_per_group": ["Max in flight per group", "Máximo en proceso por grupo"],
  "hint.max_in_flight_per_group": [
    "Limit on the leased messages of each group. Requires fair ordering. 0 means no limit.",
    "Límite de mensajes reservados de cada grupo. Requiere el orden equitativo. 0 significa sin límite.",
  ],
  "setting.rate_limit_messages": ["Rate limit", "Límite de entregas"],
  "hint.rate_limit_messages": [
    "Deliveries per period across all consumers, including retries. 0 means no limit.",
    "Entregas por periodo entre todos los consumidores, incluidos los reintentos. 0 significa sin límite.",
  ],
  "setting.rate_limit_seconds": ["Rate limit period", "Periodo del límite de entregas"],
  "hint.rate_limit_seconds": [
    "The period that the rate limit applies to.",
    "Periodo al que se aplica el límite de entregas.",
  ],
  "setting.idle_seconds": ["Delete when idle for", "Eliminar tras una inactividad de"],
  "hint.idle_seconds": [
    "Deletes it with its messages if no consumer uses it for this long. Sending does not count. 0 means never.",
    "Se elimina con sus mensajes si ningún consumidor la usa durante este tiempo. Enviar no cuenta. 0 significa nunca.",
  ],
  "setting.delay_seconds": ["Delay", "Retraso"],
  "hint.delay_seconds": [
    "Time before a new message can be received.",
    "Tiempo hasta que se puede recibir un mensaje nuevo.",
  ],
  "setting.retention_seconds": ["Retention", "Retención"],
  "hint.retention_seconds": [
    "How long a message is stored before it expires.",
    "Tiempo que se almacena un mensaje antes de que venza.",
  ],
  "setting.keep_seconds": ["Keep for replay", "Conservar para reproducir"],
  "hint.keep_seconds": [
    "How long every message is kept for new subscriptions. 0 discards the kept messages.",
    "Tiempo que se conserva cada mensaje para nuevas suscripciones. 0 descarta los mensajes conservados.",
  ],
  "setting.dedup_window_seconds": ["Deduplication window", "Ventana de deduplicación"],
  "hint.dedup_window_seconds": [
    "How long idempotency keys and deduplication IDs are retained.",
    "Tiempo que se conservan las claves de idempotencia y los ID de deduplicación.",
  ],
  "setting.max_message_bytes": ["Max message size", "Tamaño máximo del mensaje"],
  "hint.max_message_bytes": [
    "Includes the body, attributes and content type.",
    "Incluye el cuerpo, los atributos y el tipo de contenido.",
  ],
  "setting.max_bytes": ["Max total size", "Tamaño total máximo"],
  "hint.max_bytes": [
    "Combined size of all stored messages. 0 means no limit.",
    "Tamaño de todos los mensajes almacenados. 0 significa sin límite.",
  ],
  "setting.replicas": ["Replicas", "Réplicas"],
  "hint.replicas": [
    "Number of nodes that store each message. Cannot be changed later.",
    "Número de nodos que almacenan cada mensaje. No se puede cambiar después.",
  ],
  "setting.ordering": ["Ordering", "Orden"],
  "hint.ordering": [
    "How message groups affect the delivery order. Cannot be changed later.",
    "Cómo afectan los grupos al orden de entrega. No se puede cambiar después.",
  ],
  "setting.wait_seconds": ["Receive wait time", "Espera al recibir"],
  "hint.wait_seconds": [
    "How long a receive waits for a message, unless it specifies its own wait time.",
    "Cuánto espera una recepción a que llegue un mensaje, si no indica su propia espera.",
  ],
  "setting.dead_letter_expired": ["Dead-letter expired messages", "Tratar los mensajes vencidos como fallidos"],
  "hint.dead_letter_expired": [
    "Keep expired messages as dead letters instead of discarding them.",
    "Conserva los mensajes vencidos como fallidos en lugar de descartarlos.",
  ],
  "setting.dead_letter_on_receive": [
    "Dead-letter at the next receive",
    "Marcar como fallido en la siguiente recepción",
  ],
  "hint.dead_letter_on_receive": [
    "After its last lease expires, a message can still be acknowledged until a consumer polls the queue.",
    "Tras agotar su último intento, un mensaje aún puede confirmarse hasta que un consumidor consulte la cola.",
  ],
  "setting.content_dedup": ["Deduplicate by content", "Deduplicar por contenido"],
  "hint.content_dedup": [
    "A message without a deduplication ID is a duplicate if a recent one has the same body.",
    "Un mensaje sin ID de deduplicación es un duplicado si otro reciente tiene el mismo cuerpo.",
  ],
  "setting.dedup_scope": ["Deduplication scope", "Ámbito de deduplicación"],
  "hint.dedup_scope": [
    "Which messages are compared by their deduplication ID.",
    "Qué mensajes se comparan por su ID de deduplicación.",
  ],
  "dedup_scope.sender": ["Per sender", "Por remitente"],
  "dedup_scope.queue": ["Whole queue", "Toda la cola"],
  "dedup_scope.group": ["Per group", "Por grupo"],
  "ordering.best_effort": ["Best effort", "Aproximado"],
  "ordering.group": ["Strict per group", "Estricto por grupo"],
  "ordering.fair": ["Fair between groups", "Equitativo entre grupos"],
};
