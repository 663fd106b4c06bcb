package work

import (
	"bytes"
	"encoding/binary"
)

// TestFramesPerKind is the number of Ethernet test frames that the guest sends for each entry of
// PayloadSizeByKind.
const TestFramesPerKind = 200

// PayloadSizeByKind maps each kind of test frame to its approximate payload size in bytes.
var PayloadSizeByKind = map[string]int{"plain": 600, "vlan": 600, "multicast": 600, "jumbo": 8900}

// Test frames use the local experimental EtherType and, if tagged, this VLAN ID.
const (
	TestFrameEtherType = 0x88b5
	TestFrameVLAN      = 42
)

// BuildEthernetFrame returns the numbered Ethernet test frame of one of the PayloadSizeByKind.
func BuildEthernetFrame(kind string, number int, sourceMAC []byte) []byte {
	to := []byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}
	if kind == "multicast" {
		to = []byte{0x01, 0x00, 0x5e, 0x01, 0x02, 0x03}
	}
	frame := append(to, sourceMAC...)
	if kind == "vlan" {
		frame = append(frame, 0x81, 0, 0, TestFrameVLAN)
	}
	frame = binary.BigEndian.AppendUint16(frame, TestFrameEtherType)
	return append(frame, framePayload(kind, number)...)
}

// framePayload returns the payload of the n-th frame of a kind: the kind, the number, and filler
// derived from both.
func framePayload(kind string, n int) []byte {
	content := binary.BigEndian.AppendUint32(append([]byte(kind), 0), uint32(n))
	return append(content, bytes.Repeat([]byte{byte(n), byte(n >> 8), 7}, PayloadSizeByKind[kind]/3)...)
}

// ParseFrameNumber returns the frame number in a payload built by framePayload. ok is false if the
// payload is of another kind, truncated or corrupt.
func ParseFrameNumber(kind string, payload []byte) (n int, ok bool) {
	head := append([]byte(kind), 0)
	if !bytes.HasPrefix(payload, head) || len(payload) < len(head)+4 {
		return 0, false
	}
	n = int(binary.BigEndian.Uint32(payload[len(head):]))
	return n, bytes.Equal(payload, framePayload(kind, n))
}
