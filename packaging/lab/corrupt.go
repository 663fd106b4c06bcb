package lab

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/vmihailenco/msgpack/v5"
)

// CorruptCheckpoint overwrites the device state of the latest checkpoint on this host so that no
// QEMU can load it, and returns the checkpoint's sequence number. All checksums stay valid, as if
// QEMU had saved garbage. The host's agent must not be running.
func (h *Host) CorruptCheckpoint(guestUUID string) (sequence uint64, err error) {
	const magic = "vmctl replica 1\n"
	path := filepath.Join(h.StateDir(), "guests", guestUUID, "replica", "checkpoint")
	data, err := os.ReadFile(path)
	if err != nil {
		return 0, err
	}
	const head = len(magic) + 4 + sha256.Size
	if len(data) < head || string(data[:len(magic)]) != magic {
		return 0, fmt.Errorf("%s is no record of a replica", path)
	}
	var record map[string]any
	if err := msgpack.Unmarshal(data[head:], &record); err != nil {
		return 0, err
	}
	commit, _ := record["commit"].(map[string]any)
	begin, _ := commit["begin"].(map[string]any)
	end, _ := commit["end"].(map[string]any)
	blob, _ := commit["blob"].([]byte)
	if len(blob) == 0 || end == nil || record["before"] == nil {
		return 0, errors.New("there are no two checkpoints in the record")
	}
	sequence, err = toUint64(begin["sequence"])
	if err != nil {
		return 0, err
	}
	copy(blob[64:], bytes.Repeat([]byte{0xee}, len(blob))) // overwrite nearly everything, because QEMU still loads a state in which only device memory is damaged
	sum := sha256.Sum256(blob)
	end["blob_sum"] = sum[:]
	body, err := msgpack.Marshal(record)
	if err != nil {
		return 0, err
	}
	bodySum := sha256.Sum256(body)
	out := binary.BigEndian.AppendUint32([]byte(magic), uint32(len(body)))
	return sequence, os.WriteFile(path, append(append(out, bodySum[:]...), body...), 0o600)
}

func toUint64(v any) (n uint64, err error) {
	_, err = fmt.Sscan(fmt.Sprint(v), &n)
	return n, err
}
