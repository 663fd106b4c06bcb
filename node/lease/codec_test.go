package lease

import (
	"errors"
	"reflect"
	"testing"
	"testing/quick"
	"unsafe"

	"vmctl/ha"
	"vmctl/ha/wire"
)

// roundTrip encodes a message as for a connection and decodes it again.
func roundTrip(t *testing.T, out *Encoder, in *Decoder, m ha.Message) (wire.FrameKind, ha.Message) {
	t.Helper()
	kind, body, err := out.EncodeFrame(m)
	if err != nil {
		t.Fatal(err)
	}
	data, err := wire.Encode(body)
	if err != nil {
		t.Fatal(err)
	}
	got, err := in.DecodeFrame(kind, data)
	if err != nil {
		t.Fatal(err)
	}
	return kind, got
}

func TestRepeatedMessagesAreShort(t *testing.T) {
	beat := everyMessage[0].(ha.Heartbeat)
	ack := everyMessage[3].(ha.Ack)
	numbered := func(m ha.Message, seq uint64) ha.Message {
		switch m := m.(type) {
		case ha.Heartbeat:
			m.Seq = seq
			return m
		case ha.Ack:
			m.Seq = seq
			return m
		}
		return m
	}
	newer := beat
	newer.Renewals = []ha.GuestRecord{beat.Renewals[0]}
	newer.Renewals[0].Outdated = true
	booted := beat
	booted.Boot++
	refused := ack
	refused.Grants = []ha.LeaseRenewalResult{ack.Grants[0]}
	refused.Grants[0].OK = false
	preVote, claim := everyMessage[1], everyMessage[2]
	type messages = []ha.Message
	type kinds = []wire.FrameKind
	for _, test := range []struct {
		name  string
		sent  messages
		kinds kinds
	}{
		{"idle", messages{numbered(beat, 1), numbered(beat, 2), numbered(beat, 9)}, kinds{kindHeartbeat, kindSameHeartbeat, kindSameHeartbeat}},
		{"acknowledged", messages{numbered(ack, 1), numbered(ack, 2)}, kinds{kindAck, kindSameAck}},
		{"a changed record", messages{beat, newer, beat}, kinds{kindHeartbeat, kindHeartbeat, kindHeartbeat}},
		{"a new incarnation", messages{beat, booted, booted}, kinds{kindHeartbeat, kindHeartbeat, kindSameHeartbeat}},
		{"a refusal", messages{ack, refused, refused}, kinds{kindAck, kindAck, kindSameAck}},
		{"others between", messages{beat, preVote, claim, numbered(beat, 7)}, kinds{kindHeartbeat, kindPreVote, kindClaim, kindSameHeartbeat}},
		{"both kinds", messages{beat, ack, beat, beat, ack, ack}, kinds{kindHeartbeat, kindAck, kindHeartbeat, kindSameHeartbeat, kindAck, kindSameAck}},
		{"a repeated claim", messages{claim, claim}, kinds{kindClaim, kindClaim}},
	} {
		out, in := Encoder{}, NewDecoder("a")
		for i, m := range test.sent {
			kind, got := roundTrip(t, &out, &in, m)
			if kind != test.kinds[i] {
				t.Errorf("%s: message %d has kind %d, want %d", test.name, i, kind, test.kinds[i])
			}
			if !reflect.DeepEqual(got, m) {
				t.Errorf("%s: message %d was decoded as %+v", test.name, i, got)
			}
		}
	}
}

// TestShortFormIsShort checks that a repeated heartbeat takes only a few bytes. Such heartbeats
// dominate the traffic of a witness that serves many clusters.
func TestShortFormIsShort(t *testing.T) {
	out := Encoder{}
	if _, _, err := out.EncodeFrame(everyMessage[0]); err != nil {
		t.Fatal(err)
	}
	again := everyMessage[0].(ha.Heartbeat)
	again.Seq = 1 << 31
	_, body, err := out.EncodeFrame(again)
	if err != nil {
		t.Fatal(err)
	}
	data, err := wire.Encode(body)
	if err != nil || len(data) > 5 {
		t.Errorf("%d bytes: %v", len(data), err)
	}
}

func TestNothingToRepeat(t *testing.T) {
	in := NewDecoder("a")
	seq, err := wire.Encode(uint64(3))
	if err != nil {
		t.Fatal(err)
	}
	for _, kind := range []wire.FrameKind{kindSameHeartbeat, kindSameAck} {
		if m, err := in.DecodeFrame(kind, seq); !errors.Is(err, wire.ErrMalformed) {
			t.Errorf("kind %d: %+v, %v", kind, m, err)
		}
	}
}

// TestRandomHeartbeatsAreDecodedExactly also covers fields that are added later.
func TestRandomHeartbeatsAreDecodedExactly(t *testing.T) {
	check := func(m ha.Heartbeat) bool {
		if len(m.Ceded) == 0 { // an empty list is not sent
			m.Ceded = nil
		}
		out, in := Encoder{}, NewDecoder(m.From)
		_, first := roundTrip(t, &out, &in, m)
		kind, repeated := roundTrip(t, &out, &in, m)
		return reflect.DeepEqual(first, m) && kind == kindSameHeartbeat && reflect.DeepEqual(repeated, m)
	}
	if err := quick.Check(check, nil); err != nil {
		t.Error(err)
	}
}

// TestRetainedHeartbeatIsCompact checks that equal names share one string and that slices have no
// spare capacity. A witness for a thousand clusters retains the last heartbeat of every node.
func TestRetainedHeartbeatIsCompact(t *testing.T) {
	sent := everyMessage[0].(ha.Heartbeat)
	sent.Cluster.Nodes, sent.Cluster.Witness = [2]ha.NodeID{"host-a", "host-b"}, "witness-1"
	record := sent.Renewals[0]
	record.Owner, record.Standby, record.Arbiter = "host-a", "host-b", "witness-1"
	sent.Renewals = []ha.GuestRecord{record, record, record}
	sent.Handovers = []ha.GuestRecord{record}
	out, in := Encoder{}, NewDecoder("a")
	_, message := roundTrip(t, &out, &in, sent)
	if !reflect.DeepEqual(message, sent) {
		t.Fatalf("the heartbeat was decoded as %+v", message)
	}
	retained, ok := in.last.(ha.Heartbeat)
	if !ok {
		t.Fatalf("the decoder retains a %T", in.last)
	}
	nodes, witness := retained.Cluster.Nodes, retained.Cluster.Witness
	if n := cap(retained.Renewals) + cap(retained.Handovers); n != 4 {
		t.Errorf("the slices have capacity for %d records, want 4", n)
	}
	for _, r := range append(retained.Renewals, retained.Handovers...) {
		for want, got := range map[ha.NodeID]ha.NodeID{nodes[0]: r.Owner, nodes[1]: r.Standby, witness: r.Arbiter} {
			if unsafe.StringData(string(got)) != unsafe.StringData(string(want)) {
				t.Errorf("the string %s is not interned", got)
			}
		}
	}
}

// TestOnePulseForEachMessage checks what exempts pulses from a witness's limit on the message rate.
func TestOnePulseForEachMessage(t *testing.T) {
	for _, pulses := range [][]uint64{{1, 2}, {0}} {
		decoder, err := NewDecoder("a"), error(nil)
		for _, pulse := range pulses {
			body, _ := wire.Encode(pulse)
			_, err = decoder.DecodeFrame(KindPulse, body)
		}
		if err == nil {
			t.Errorf("the pulses %v are accepted without a message", pulses)
		}
	}
}
