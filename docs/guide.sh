# Shared setup for the guides. Source this file in bash or zsh from the repository root:
#
#   . docs/guide.sh
#
# It changes to a new temporary directory. Run `finish` to clean up and return to the repository.
repository=$PWD
PATH=$repository/target/debug:$PATH
scratch=$(mktemp -d)
cd "$scratch" || return

api=https://localhost:7420/v1
ca=tertulia-data/ca.pem
alice='alice:correct horse'

# Runs curl with the broker's CA certificate and a JSON content type.
call() { curl -sS -w '\n' --cacert "$ca" -H 'content-type: application/json' "$@"; }

# Like `call`, but prints only the HTTP status code.
status() { call -o /dev/null -w '%{http_code}\n' "$@"; }

# Waits up to a minute for the node on the given port to become ready.
ready() {
  for try in $(seq 600); do
    curl -sf -o /dev/null --cacert "$ca" "https://localhost:$1/readyz" 2>/dev/null && return
    sleep 0.1
  done
  echo "timed out waiting for the node on port $1; see $scratch/tertulia.log"
  return 1
}

# Starts a broker and registers alice, who becomes its administrator.
start() {
  tertulia >>tertulia.log 2>&1 &
  ready 7420 && call -o /dev/null -w '' $api/users -d '{"username":"alice","password":"correct horse"}'
}

# Stops all brokers, returns to the repository and deletes the temporary directory.
finish() {
  find "$scratch" -name pid -exec cat {} \; -exec echo \; | xargs kill 2>/dev/null
  wait
  cd "$repository" && rm -r "$scratch"
}
