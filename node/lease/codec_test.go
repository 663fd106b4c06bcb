package lease

import (
	"errors"
	"reflect"
	"testing"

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
	for _, test := range []struct {
		name  string
		say   []ha.Message
		kinds []wire.FrameKind
	}{
		{"calm", []ha.Message{numbered(beat, 1), numbered(beat, 2), numbered(beat, 9)}, []wire.FrameKind{kindHeartbeat, kindSameHeartbeat, kindSameHeartbeat}},
		{"acknowledged", []ha.Message{numbered(ack, 1), numbered(ack, 2)}, []wire.FrameKind{kindAck, kindSameAck}},
		{"a changed record", []ha.Message{beat, newer, beat}, []wire.FrameKind{kindHeartbeat, kindHeartbeat, kindHeartbeat}},
		{"a new incarnation", []ha.Message{beat, booted, booted}, []wire.FrameKind{kindHeartbeat, kindHeartbeat, kindSameHeartbeat}},
		{"a refusal", []ha.Message{ack, refused, refused}, []wire.FrameKind{kindAck, kindAck, kindSameAck}},
		{"others between", []ha.Message{beat, everyMessage[1], everyMessage[2], numbered(beat, 7)}, []wire.FrameKind{kindHeartbeat, kindAsk, kindClaim, kindSameHeartbeat}},
		{"both kinds", []ha.Message{beat, ack, beat, beat, ack, ack}, []wire.FrameKind{kindHeartbeat, kindAck, kindHeartbeat, kindSameHeartbeat, kindAck, kindSameAck}},
		{"never two questions alike", []ha.Message{everyMessage[2], everyMessage[2]}, []wire.FrameKind{kindClaim, kindClaim}},
	} {
		out, in := Encoder{}, NewDecoder("a")
		for i, m := range test.say {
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
