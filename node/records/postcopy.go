package records

// The types (purposes) of the two connections that a post-copy migration opens.
const (
	PurposePostCopy = "arrive" // source to destination: start a QEMU, then load the device state
	PurposePages    = "pages"  // destination to source: fetch memory
)

// PostCopyRequest asks the destination to start a QEMU that waits for the guest.
type PostCopyRequest struct {
	Epoch uint64 `msgpack:"epoch"`
	Token string `msgpack:"token"` // identifies the guest's memory on the source
}

// PostCopyDeviceState carries the device state of the paused guest. The destination replies once
// QEMU has loaded it.
type PostCopyDeviceState struct {
	Devices []byte `msgpack:"devices"`
	Ran     bool   `msgpack:"ran"` // the guest was running and is to be resumed
}

// PostCopyAbort tells the destination that the guest stays on the source.
type PostCopyAbort struct{}

// PostCopyPagesRequest asks the source for a guest's memory. A refusal means that the source does
// not have it.
type PostCopyPagesRequest struct {
	Token string `msgpack:"token"`
	// OnlyAfterSwitchover asks the source to serve the memory only if it has already transferred the guest's
	// ownership to the destination.
	OnlyAfterSwitchover bool `msgpack:"given"`
	// Arrived reports that all memory has been received. No page requests follow.
	Arrived bool `msgpack:"arrived,omitempty"`
}

// IncomingPostCopy identifies the memory that a guest still has to fetch in a post-copy migration to
// this node.
type IncomingPostCopy struct {
	Epoch uint64 `msgpack:"epoch"` // the source's epoch
	Token string `msgpack:"token"`
	From  string `msgpack:"from"` // the source node
}
