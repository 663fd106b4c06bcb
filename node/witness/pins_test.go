package witness

import (
	"strings"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
)

func sendPins(t *testing.T, dir, addr string, id *transport.TLSIdentity) error {
	conn, err := id.Dial(t.Context(), transport.DialTarget{Addr: addr, Fingerprint: readToken(t, dir).Fingerprint}, transport.PurposePins, "", wire.Options{})
	if err != nil {
		return err
	}
	defer conn.Close()
	return transport.Call(conn, id.Trust(), new(transport.Trust))
}

func clusterToken(t *testing.T, dir, cluster string) transport.OneTimeToken {
	t.Helper()
	text, _, err := Invitation(dir, cluster)
	token, failure := transport.ParseOneTimeToken(text, transport.WitnessToken)
	if err != nil || failure != nil {
		t.Fatal(err, failure)
	}
	return token
}

func TestOnlyTheClustersTokenOverrulesAThief(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	expect := func(what string, err error, code api.Code) {
		t.Helper()
		if code == "" && err != nil || code != "" && refusalCode(err) != code {
			t.Fatalf("%s: %v, want the code %q", what, err, code)
		}
	}
	a := newCluster(t, "shop", "a")
	stolen, stranger := joinNode(t, a, "b"), joinNode(t, a, "z")
	a.Pins = keyring.Pins{"a": a.OwnPin(), "b": stolen.OwnPin()}
	expect("the enrolment", enrol(a, addr, readToken(t, dir)), "")
	expect("a name without a pin", sendPins(t, dir, addr, stranger), "refused")

	stolen.Pins, a.Pins = a.Pins.Barring("a", 0), a.Pins.Barring("b", 0)
	expect("the thief, who comes first", sendPins(t, dir, addr, stolen), "")
	expect("the owner", sendPins(t, dir, addr, a), transport.CodeReplaced)
	expect("an ordinary token", enrol(a, addr, readToken(t, dir)), api.Unsafe)
	expect("another cluster's token", enrol(a, addr, clusterToken(t, dir, "bank")), api.Unsafe)
	expect("a new cluster with the cluster's token", enrol(newCluster(t, "shop", "a"), addr, clusterToken(t, dir, "shop")), api.Unsafe)

	token := clusterToken(t, dir, "shop")
	expect("the cluster's token", enrol(a, addr, token), "")
	expect("the same token again", enrol(stolen, addr, token), api.Unsafe)
	if err := enrol(a, addr, token); err == nil || !strings.Contains(err.Error(), "witness token --cluster "+a.Cluster) {
		t.Errorf("the owner, with the same token again: %v", err)
	}
	expect("the owner afterwards", sendPins(t, dir, addr, a), "")
	stop()
	addr, _ = start(t, dir)
	expect("the thief after a restart", sendPins(t, dir, addr, stolen), transport.CodeReplaced)
	expect("the thief with an ordinary token", enrol(stolen, addr, readToken(t, dir)), api.Unsafe)

	expect("a namesake", enrol(newCluster(t, "shop", "a"), addr, readToken(t, dir)), "")
	expect("the token for an ambiguous name", enrol(a, addr, clusterToken(t, dir, "shop")), api.Conflict)
	expect("the token for the ID", enrol(a, addr, clusterToken(t, dir, a.Cluster)), "")

	a.Pins = a.Pins.With("c", keyring.Pin{Key: strings.Repeat("k", maxPinField+1)})
	expect("an oversized pin", sendPins(t, dir, addr, a), api.Usage)
}
