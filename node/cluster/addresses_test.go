package cluster

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/transport"
)

func TestWitnessWithANameHasAnAddress(t *testing.T) {
	a := startHost(t, "a", nil)
	cert, key, err := transport.NewWitnessKeyPair("w")
	succeed(t, err)
	pair, err := transport.ParseWitnessKeyPair(cert, key)
	listener, failure := net.Listen("tcp", "127.0.0.1:0")
	succeed(t, err, failure)
	serveKeys(t, listener, transport.Server{
		Authorizer: transport.WitnessAuthorizer{KeyPair: pair, LookupTrust: func(string) (transport.Trust, error) { return a.Identity().Trust(), nil }},
		Handlers:   map[string]transport.ConnHandler{transport.PurposePins: func(context.Context, *wire.Conn, wire.Hello) {}},
	})

	address := listener.Addr().String()
	named := strings.Replace(address, "127.0.0.1", "localhost", 1)
	succeed(t, a.SetWitness(Witness{ID: "w", Addr: named, Fingerprint: transport.CertFingerprint(cert)}))
	conn, err := a.DialThirdVote(t.Context(), "w", transport.PurposePins, "")
	succeed(t, err)
	defer conn.Close()

	if got := a.witnessEndpoints(); !slices.Contains(got, address) {
		t.Errorf("the witness is at %q", got)
	}
}
