# What the guides have in common. Source it in the folder of the repository, from bash or zsh:
#
#   . docs/guide.sh
#
# It moves the shell into a new temporary folder; `finish` ends the brokers and moves it back.
repository=$PWD
PATH=$repository/target/release:$PATH
scratch=$(mktemp -d)
cd "$scratch" || return

api=https://localhost:7420/v1
ca=tertulia-data/ca.pem
alice='alice:correct horse'

# curl, which trusts the broker's certificate and sends JSON.
call() { curl -sS -w '\n' --cacert "$ca" -H 'content-type: application/json' "$@"; }

# Like `call`, but prints only the status of the answer.
status() { call -o /dev/null -w '%{http_code}\n' "$@"; }

# Waits until the node at this port is ready, for a minute at most.
ready() {
  for try in $(seq 600); do
    curl -sf -o /dev/null --cacert "$ca" "https://localhost:$1/readyz" 2>/dev/null && return
    sleep 0.1
  done
  echo "no node is ready at port $1; see $scratch/tertulia.log"
  return 1
}

# Starts a broker and registers Alice, who is its administrator.
start() {
  tertulia >>tertulia.log 2>&1 &
  ready 7420 && call -o /dev/null -w '' $api/users -d '{"username":"alice","password":"correct horse"}'
}

finish() {
  find "$scratch" -name pid -exec cat {} \; -exec echo \; | xargs kill 2>/dev/null
  wait
  cd "$repository" && rm -r "$scratch"
}
