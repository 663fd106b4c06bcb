package replication

// FramesToReplay returns the packets that wait for a checkpoint and travel with it. It implements
// checkpoint.OutputBuffer.
func (o *OutputBuffer) FramesToReplay(sequence uint64) []byte {
	if gate := o.currentGate(); gate != nil {
		return gate.FramesToReplay(sequence)
	}
	return nil
}
