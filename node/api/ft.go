package api

import "context"

// OutputBufferingMeasurement is the progress or result of measuring the overhead of protection level ft, which
// buffers ("holds") a guest's network output until the partner has the next checkpoint. Before is the
// overhead without buffering, and With is the overhead with it.
type OutputBufferingMeasurement struct {
	VM       string               `json:"vm"`
	State    string               `json:"state"`    // measuring (without buffering), holding (with buffering) or done
	Progress float64              `json:"progress"` // 0 to 1
	Before   CheckpointOverhead   `json:"before"`
	With     CheckpointOverhead   `json:"with"`
	Latency  OutputBufferingStats `json:"latency"` // latency that buffering adds to the guest's output
	Level    string               `json:"level"`   // recommended protection level
	Reason   string               `json:"reason"`
	// Durable is set if the recommended level is resume with durable, and WasDurable if Before was measured with it.
	Durable    bool `json:"durable,omitempty"`
	WasDurable bool `json:"was_durable,omitempty"`

	DroppedBytes int64 `json:"dropped_bytes"` // output dropped because the buffer was full
}

// Values of OutputBufferingMeasurement.State.
const (
	HeldMeasuring = "measuring"
	HeldHolding   = "holding"
	HeldDone      = "done"
)

// CheckpointOverhead is the overhead of a guest's checkpoints, measured either with or without output
// buffering.
type CheckpointOverhead struct {
	Checkpoints float64 `json:"checkpoints"`  // checkpoints per second
	PauseMS     float64 `json:"pause_ms"`     // median time for which a checkpoint pauses the guest
	Stopped     float64 `json:"stopped"`      // fraction of time that the guest is paused
	BytesSecond int64   `json:"bytes_second"` // memory and device state sent to the partner
	CPU         float64 `json:"cpu"`          // the agent's CPU use for all guests, in cores

	Traffic *NICThroughput `json:"traffic,omitempty"` // nil if unknown
}

// NICThroughput is the throughput of a guest's NICs, in bytes per second.
type NICThroughput struct {
	Sent     float64 `json:"sent"`
	Received float64 `json:"received"`
}

// OutputBufferingMeasureOptions sets the duration of an output buffering measurement.
type OutputBufferingMeasureOptions struct {
	Seconds float64 `json:"seconds"`
}

func (b *Backend) measureFT(r request, options OutputBufferingMeasureOptions, onProgress func(OutputBufferingMeasurement)) (OutputBufferingMeasurement, error) {
	return b.MeasureFT(r.Context(), r.guest(), options, onProgress)
}

// TryHeld buffers a guest's output for a limited time and measures the overhead. It calls
// onProgress with each progress update, and finally with the result.
func (c *Client) TryHeld(
	ctx context.Context, guestName string, options OutputBufferingMeasureOptions, onProgress func(OutputBufferingMeasurement) error,
) (OutputBufferingMeasurement, error) {
	last, err := streamGuestCall(ctx, c, guestName, "try-ft", options, onProgress)
	if err == nil && last.State != HeldDone {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the measurement")
	}
	return last, err
}
