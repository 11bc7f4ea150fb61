create table orders (
    id bigint generated always as identity primary key,
    customer text not null,
    item text not null
);

create table outbox (
    id bigint generated always as identity primary key,
    dedup_id uuid not null default gen_random_uuid(),
    group_id text,
    body json not null,
    -- Why the broker has rejected the message. The relay skips such rows.
    error text
);

create table inbox (
    dedup_id uuid primary key,
    processed_at timestamptz not null default now()
);

create table shipments (
    id bigint generated always as identity primary key,
    order_id bigint not null
);
