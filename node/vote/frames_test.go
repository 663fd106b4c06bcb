package vote_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/vote"
	"vmctl/store"
	"vmctl/vm/wait/waittest"
)

// The tests of this package's external behaviour spell out frames and rows, and use none of the product's types for them.
// Released nodes send these frames and have stored these rows, so a change of either must fail a test.

// object is a msgpack map.
type object = map[string]any

// The kinds of frames on a connection for votes, and on one for a sweep.
const (
	heartbeatFrame wire.FrameKind = 16 + iota
	ackFrame
	preVoteFrame
	preVoteReplyFrame
	claimFrame
	claimReplyFrame
	sameHeartbeatFrame
	sameAckFrame

	requestFrame   wire.FrameKind = 16
	replyFrame     wire.FrameKind = 17
	rejectionFrame wire.FrameKind = 18

	unknownFrame wire.FrameKind = 99
)

var (
	storedVotes    = store.NewTable[object]("votes")
	storedExpelled = store.NewTable[bool]("votes-expelled")
)

// patience limits every wait. It is below a voter's idle timeout, so that a connection that ends was refused.
const patience = 4 * time.Second

// voter is the third vote "vote:c".
type voter struct {
	t       *testing.T
	db      *store.DB
	starts  uint64
	service *vote.Service
}

func newVoter(t *testing.T) *voter {
	t.Helper()
	db, err := store.Open(filepath.Join(t.TempDir(), "votes.db"), store.Options{})
	must(t, err)
	t.Cleanup(func() { db.Close() })
	v := &voter{t: t, db: db}
	v.restart()
	return v
}

// restart leaves the voter nothing but its database. Only later connections reach the new voter.
func (v *voter) restart() {
	v.starts++
	v.service = &vote.Service{DB: v.db, ID: vote.ID("c"), StartCount: v.starts, Log: slog.New(slog.DiscardHandler)}
}

func (v *voter) connect(hello wire.Hello) *wire.Conn {
	v.t.Helper()
	serve := v.service.Handlers()[hello.Purpose]
	if serve == nil {
		v.t.Fatalf("the voter does not serve the purpose %q", hello.Purpose)
	}
	near, far := net.Pipe()
	var served sync.WaitGroup
	served.Go(func() {
		defer far.Close()
		serve(v.t.Context(), wire.NewConn(far, wire.Options{}), hello)
	})
	v.t.Cleanup(func() { near.Close(); served.Wait() })
	return wire.NewConn(near, wire.Options{ReadTimeout: patience, WriteTimeout: patience})
}

// rows returns the stored votes by key.
func (v *voter) rows() map[string]object {
	v.t.Helper()
	byKey := map[string]object{}
	must(v.t, v.db.View(func(tx *store.Tx) error {
		rows, err := storedVotes.List(tx, "")
		for _, row := range rows {
			byKey[row.Key] = row.Value
		}
		return err
	}))
	return byKey
}

func (v *voter) expectKeys(want ...string) {
	v.t.Helper()
	if got := slices.Sorted(maps.Keys(v.rows())); !slices.Equal(got, want) {
		v.t.Fatalf("the stored votes have the keys %q, want %q", got, want)
	}
}

// caller is a node's connection for the votes of one of its pairs.
type caller struct {
	*voter
	conn          *wire.Conn
	node, partner string
	sequence      int
}

// dial takes the caller as "cluster/node/partner".
func (v *voter) dial(who string) *caller {
	v.t.Helper()
	names := strings.SplitN(who, "/", 3)
	conn := v.connect(wire.Hello{Cluster: names[0], Node: names[1], Guest: names[2], Purpose: "vote"})
	return &caller{voter: v, conn: conn, node: names[1], partner: names[2]}
}

// seat returns the record of a running guest that the caller owns, in its first epoch and with the shortest lease.
func (c *caller) seat(id string) object {
	return object{
		"Guest": id, "Epoch": 1, "Rev": 1, "Owner": c.node, "Standby": c.partner, "Arbiter": "vote:c", "Run": true, "Level": "resume",
		"Lease": int64(500 * time.Millisecond),
	}
}

// message completes a message with its sender and the next sequence number.
func (c *caller) message(fields object) object {
	c.sequence++
	return with(object{"From": c.node, "Boot": 1, "Seq": c.sequence, "ID": c.sequence, "To": c.starts}, fields)
}

func (c *caller) heartbeat(renewals ...object) object {
	m := c.message(object{"Renewals": renewals})
	delete(m, "ID")
	return m
}

func (c *caller) exchange(kind wire.FrameKind, body any, want wire.FrameKind) (reply object) {
	c.t.Helper()
	must(c.t, c.conn.Send(kind, body))
	got, raw, err := c.conn.Receive()
	if must(c.t, err); got != want {
		c.t.Fatalf("the reply to a frame of kind %d has the kind %d, want %d", kind, got, want)
	}
	must(c.t, wire.Decode(raw, &reply))
	return reply
}

// renew returns the voter's answer to the renewal of one lease.
func (c *caller) renew(seat object) (grant object) {
	c.t.Helper()
	return c.exchange(heartbeatFrame, c.heartbeat(seat), ackFrame)["Grants"].([]any)[0].(object)
}

func (c *caller) obtainLease(id string) {
	c.t.Helper()
	expect(c.t, c.renew(c.seat(id)), object{"Guest": id, "OK": true})
}

// claim asks for a seat's second epoch.
func (c *caller) claim(id string, fields object) (reply object) {
	c.t.Helper()
	return c.exchange(claimFrame, c.message(with(object{"Guest": id, "Prior": 1, "Epoch": 2}, fields)), claimReplyFrame)
}

// claimAfter repeats a claim while the voter refuses it with a verdict that passes. The voter reads the kernel's clock, which no test can advance.
func (c *caller) claimAfter(verdict, id string, fields object) (reply object) {
	c.t.Helper()
	waittest.Poller{Interval: 20 * time.Millisecond, Timeout: patience}.Until(c.t, "a verdict other than "+verdict, func() bool {
		reply = c.claim(id, fields)
		return reply["Verdict"] != verdict
	})
	return reply
}

// expectHangUp checks that the voter ends the connection instead of answering a frame.
func (c *caller) expectHangUp(kind wire.FrameKind, body any) {
	c.t.Helper()
	err := c.conn.Send(kind, body)
	if err == nil {
		_, _, err = c.conn.Receive()
	}
	if timeout := net.Error(nil); err == nil || errors.As(err, &timeout) && timeout.Timeout() {
		c.t.Fatalf("the voter has kept the connection of %s: %v", c.node, err)
	}
}

// sweep sends one request of a node of the cluster "shop", and returns the kind and the body of the answer.
func (v *voter) sweep(node string, request object) (kind wire.FrameKind, answer any) {
	v.t.Helper()
	conn := v.connect(wire.Hello{Cluster: "shop", Node: node, Purpose: "vote-sweep"})
	must(v.t, conn.Send(requestFrame, request))
	kind, raw, err := conn.Receive()
	must(v.t, err)
	must(v.t, wire.Decode(raw, &answer))
	return kind, answer
}

// expectHeld sends one request of a sweep, and checks the seats that the voter still holds for the node.
func (v *voter) expectHeld(node string, request object, want ...object) {
	v.t.Helper()
	if kind, held := v.sweep(node, request); kind != replyFrame || text(held) != text(want) {
		v.t.Fatalf("the sweep %s of %s got %s in a frame of kind %d, want %s", text(request), node, text(held), kind, text(want))
	}
}

func with(base, changes object) object {
	result := maps.Clone(base)
	maps.Copy(result, changes)
	return result
}

// text hides the widths of integers, which msgpack chooses by their values.
func text(value any) string {
	data, err := json.Marshal(value)
	if err != nil {
		return fmt.Sprint(err)
	}
	return string(data)
}

// expect compares the keys that want has.
func expect(t *testing.T, got, want object) {
	t.Helper()
	for key, value := range want {
		if text(got[key]) != text(value) {
			t.Fatalf("%s is %s, want %s, in %s", key, text(got[key]), text(value), text(got))
		}
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
