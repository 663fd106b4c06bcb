package vm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"vmctl/vm/disk"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// BlockDevice controls the block graph of one disk of a running guest.
type BlockDevice struct {
	Monitor    qmp.Executor
	SlotNumber int
	Name       string // the disk's name, also used for its NBD export
	// Preallocated means that the disk's space is reserved and discards are ignored.
	Preallocated bool
	// DetectsZeroes means that written zeros become holes.
	DetectsZeroes bool
	// ThrottleID is the device ID for block_set_io_throttle, or "" if the disk cannot be throttled.
	ThrottleID string
	Limits     specs.Limits // shared by all of the guest's disks

	images *discardableImages // nil if nothing changes the image without QEMU
	views  *viewServer        // nil if nothing watches the guest's disk errors
}

func (m *Machine) blockDevice(i int) BlockDevice {
	d := m.Spec().Disks[i]
	return BlockDevice{
		Monitor: m.monitor, SlotNumber: m.Spec().DiskSlotNumber(i), Name: d.Name, Preallocated: d.Preallocate,
		DetectsZeroes: detectsZeroes(d), ThrottleID: DiskThrottleID(m.Spec(), i), Limits: m.Spec().Limits, images: &m.images, views: &m.views,
	}
}

func (m *Machine) localDevices() (devices []BlockDevice) {
	for i, d := range m.Spec().Disks {
		if !d.IsShared() {
			devices = append(devices, m.blockDevice(i))
		}
	}
	return devices
}

// lazyMonitor looks up the machine's monitor on each call, because the monitor is nil until
// ReconnectToRunningQEMU; see NewMachine.
type lazyMonitor struct{ machine *Machine }

func (l lazyMonitor) Execute(ctx context.Context, command string, args, reply any) error {
	return l.machine.monitor.Execute(ctx, command, args, reply)
}

// DiskThrottleID returns the device ID by which QEMU throttles a disk, or "" for the UEFI flash and
// the TPM disk.
func DiskThrottleID(s specs.Spec, diskIndex int) string {
	switch id := fmt.Sprint("vd", s.DiskSlotNumber(diskIndex)); {
	case s.Disks[diskIndex].IsFirmwareOrTPM():
		return ""
	case s.Disks[diskIndex].Bus == specs.BusSATA:
		return id
	default:
		return "/machine/peripheral/" + id + "/virtio-backend"
	}
}

func diskNumbers(s specs.Spec) (numbers []int) {
	for i := range s.Disks {
		numbers = append(numbers, s.DiskSlotNumber(i))
	}
	return numbers
}

func (d BlockDevice) execute(ctx context.Context, command string, args qmpObject) error {
	return d.Monitor.Execute(ctx, command, args, nil)
}

// executeHMP runs a command of the human monitor that prints nothing unless it fails.
func (d BlockDevice) executeHMP(ctx context.Context, line string) error {
	var output string
	err := d.Monitor.Execute(ctx, "human-monitor-command", qmpObject{"command-line": line}, &output)
	if err == nil && output != "" {
		return errors.New(strings.TrimSpace(output))
	}
	return err
}

// reopen changes the options or the child of a node. QEMU drains and flushes the node first.
func (d BlockDevice) reopen(ctx context.Context, options qmpObject) error {
	return d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{options}})
}

// qmpObject holds the arguments of a QMP command, or a part of them.
type qmpObject = map[string]any

// BlockNodeNames holds the names of the nodes in a disk's block graph.
type BlockNodeNames struct {
	Top         string // used by the device, or by its sataNode
	BelowFilter string // a pass-through node below Top, whose child is replaced for a relocation
	Format      string // the format node
	File        string
}

// InitialBlockNodes returns the node names that a disk has when QEMU starts.
func InitialBlockNodes(diskNumber int) BlockNodeNames { return nodesWithSuffix(diskNumber, "") }

// alternateNodes returns the node names that a disk gets when it is relocated to another image
// file. The next relocation switches back to the initial names.
func alternateNodes(disk int) BlockNodeNames { return nodesWithSuffix(disk, "b") }

func nodesWithSuffix(disk int, suffix string) BlockNodeNames {
	return BlockNodeNames{fmt.Sprintf("top%d", disk), fmt.Sprintf("low%d", disk), fmt.Sprintf("d%d%s", disk, suffix), fmt.Sprintf("f%d%s", disk, suffix)}
}

// blockNodeInfo is an entry of query-named-block-nodes.
type blockNodeInfo struct {
	Name   string `json:"node-name"`
	Driver string `json:"drv"`
	File   string `json:"file"`
	// Backing is the node's backing image, or "" if it has none.
	Backing string `json:"backing_file"`
	Image   struct {
		Size int64 `json:"virtual-size"`
	} `json:"image"`
	Bitmaps []bitmapInfo `json:"dirty-bitmaps"`
	Cache   struct {
		Direct bool `json:"direct"`
	} `json:"cache"`
	DetectZeroes string `json:"detect_zeroes"`
}

type bitmapInfo struct {
	Name  string `json:"name"`
	Count int64  `json:"count"` // dirty bytes
}

func (n blockNodeInfo) hasBitmap(name string) bool {
	return slices.ContainsFunc(n.Bitmaps, func(b bitmapInfo) bool { return b.Name == name })
}

// path returns the file underlying the node, resolving QEMU's "json:" pseudo file names.
func (n blockNodeInfo) path() string {
	text, isJSON := strings.CutPrefix(n.File, "json:")
	if !isJSON {
		return n.File
	}
	type level struct {
		Name string          `json:"filename"`
		File json.RawMessage `json:"file"`
	}
	for next := json.RawMessage(text); next != nil; {
		var current level
		if json.Unmarshal(next, &current) != nil {
			return ""
		}
		if current.Name != "" {
			return current.Name
		}
		next = current.File
	}
	return ""
}

func queryBlockNodes(ctx context.Context, monitor qmp.Executor) (map[string]blockNodeInfo, error) {
	var nodes []blockNodeInfo
	if err := monitor.Execute(ctx, "query-named-block-nodes", qmpObject{"flat": true}, &nodes); err != nil {
		return nil, fmt.Errorf("list block nodes: %w", err)
	}
	byName := make(map[string]blockNodeInfo, len(nodes))
	for _, n := range nodes {
		byName[n.Name] = n
	}
	return byName, nil
}

// reopenParent returns the node whose child blockdev-reopen must replace to switch a
// disk to another file. That is the disk's BelowFilter node, or its Top node if an
// earlier vmctl release started QEMU without BelowFilter.
func reopenParent(graph map[string]blockNodeInfo, disk int) string {
	if nodes := InitialBlockNodes(disk); graph[nodes.BelowFilter].Name == "" {
		return nodes.Top
	}
	return InitialBlockNodes(disk).BelowFilter
}

// activeNodes returns the node names that a disk currently uses, and the spare names. A disk has
// two sets of names and switches between them each time it is relocated to another file.
func activeNodes(graph map[string]blockNodeInfo, disk int) (used, unused BlockNodeNames) {
	used, unused = InitialBlockNodes(disk), alternateNodes(disk)
	if other, ok := graph[unused.File]; ok && other.File == graph[reopenParent(graph, disk)].path() {
		return unused, used
	}
	return used, unused
}

// queryDiskNodes returns the active nodes and the virtual size of each of the given disks. The size
// is 0 if QEMU does not know the disk.
func queryDiskNodes(ctx context.Context, monitor qmp.Executor, disks ...int) ([]BlockNodeNames, []int64, error) {
	graph, err := queryBlockNodes(ctx, monitor)
	if err != nil {
		return nil, nil, err
	}
	nodes, sizes := make([]BlockNodeNames, len(disks)), make([]int64, len(disks))
	for i := range nodes {
		nodes[i], _ = activeNodes(graph, disks[i])
		sizes[i] = graph[nodes[i].Top].Image.Size
	}
	return nodes, sizes, nil
}

// rawNode returns the options of one of the disk's pass-through nodes, with the given child.
func (d BlockDevice) rawNode(name, child string) qmpObject {
	return d.withCommonOptions(qmpObject{"driver": "raw", "node-name": name, "file": child})
}

// withCommonOptions adds the options that all nodes of a disk share, and returns options.
func (d BlockDevice) withCommonOptions(options qmpObject) qmpObject {
	options["cache"], options["discard"] = qmpObject{"direct": false, "no-flush": false}, "unmap"
	if d.Preallocated {
		options["discard"] = "ignore"
	}
	return options
}

// ensureNBDServer starts QEMU's NBD server unless it is already running.
func (d BlockDevice) ensureNBDServer(ctx context.Context, socket string) error {
	err := d.execute(ctx, "nbd-server-start", qmpObject{"addr": qmpObject{"type": "unix", "data": qmpObject{"path": socket}}})
	if err != nil && strings.Contains(err.Error(), "already running") {
		return nil
	}
	return err
}

// removeExports removes the exports selected by match, waits until they are gone and returns their
// IDs.
func (d BlockDevice) removeExports(ctx context.Context, match func(id, node string) bool) (ids []string, err error) {
	for {
		exports, err := d.queryExports(ctx)
		if err != nil {
			return ids, err
		}
		remaining := false
		for _, e := range exports {
			if !match(e.ID, e.Node) {
				continue
			}
			if remaining = true; slices.Contains(ids, e.ID) {
				continue
			}
			if err := d.execute(ctx, "block-export-del", qmpObject{"id": e.ID, "mode": "hard"}); err != nil {
				return ids, fmt.Errorf("remove the export of a disk: %w", err)
			}
			ids = append(ids, e.ID)
		}
		if !remaining {
			return ids, nil
		}
		if !wait.Sleep(ctx, fastPollInterval) {
			return ids, context.Cause(ctx)
		}
	}
}

// exportInfo is an entry of query-block-exports.
type exportInfo struct {
	ID   string `json:"id"`
	Node string `json:"node-name"`
}

func (d BlockDevice) queryExports(ctx context.Context) (exports []exportInfo, err error) {
	err = d.Monitor.Execute(ctx, "query-block-exports", qmpObject{}, &exports)
	if err != nil {
		return nil, fmt.Errorf("list the exports of a disk: %w", err)
	}
	return exports, nil
}

// ensureExport adds an export, unless an earlier attempt has left one with its ID.
func (d BlockDevice) ensureExport(ctx context.Context, export qmpObject) error {
	exports, err := d.queryExports(ctx)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(exports, func(e exportInfo) bool { return e.ID == export["id"] }) {
		return nil
	}
	return d.execute(ctx, "block-export-add", export)
}

// jobInfo is an entry of query-jobs.
type jobInfo struct {
	ID     string `json:"id"`
	Status string `json:"status"`
	Done   int64  `json:"current-progress"`
	Total  int64  `json:"total-progress"`
	Error  string `json:"error"`
}

func (d BlockDevice) findJob(ctx context.Context, id string) (*jobInfo, error) {
	var jobs []jobInfo
	if err := d.Monitor.Execute(ctx, "query-jobs", qmpObject{}, &jobs); err != nil {
		return nil, fmt.Errorf("query the progress of a disk copy: %w", err)
	}
	if i := slices.IndexFunc(jobs, func(j jobInfo) bool { return j.ID == id }); i >= 0 {
		return &jobs[i], nil
	}
	return nil, nil
}

// cancelJob cancels a job, if it exists, and waits until it is gone.
func (d BlockDevice) cancelJob(ctx context.Context, id string) error {
	for cancelled := false; ; {
		info, err := d.findJob(ctx, id)
		if err != nil || info == nil {
			return err
		}
		switch {
		case info.Status == "concluded":
			err = d.execute(ctx, "job-dismiss", qmpObject{"id": id})
		case !cancelled:
			err = d.execute(ctx, "job-cancel", qmpObject{"id": id})
			cancelled = err == nil // an error means the job has changed state
		}
		if err != nil && ctx.Err() != nil {
			return fmt.Errorf("cancel the copy of a disk: %w", err)
		}
		if !wait.Sleep(ctx, fastPollInterval) {
			return fmt.Errorf("cancel the copy of a disk: %w", context.Cause(ctx))
		}
	}
}

// CheckDiskFileSizeLimit returns disk.ErrTooLarge if the file system cannot hold the file at the
// given size. Call it before changing anything for a resize.
func CheckDiskFileSizeLimit(file DiskFile, size int64) error {
	if file.Format != specs.FormatRaw {
		return nil // a qcow2 file grows only with its data
	}
	return disk.CheckMaxFileSize(file.Path, size)
}

// QEMUImgFor returns the tool for a guest's existing disks, which an instant restore may not have filled yet.
func QEMUImgFor(h Host, l Layout) disk.QEMUImg {
	return disk.QEMUImg{Path: h.QEMUImg, BackingSocket: l.InstantRestoreNBDSocket()}
}

// GrowStoppedDisk durably enlarges a disk of a stopped guest.
func GrowStoppedDisk(ctx context.Context, h Host, l Layout, d specs.Disk, file DiskFile, size int64) error {
	return QEMUImgFor(h, l).Grow(ctx, file.Path, file.Format, size, d.Preallocate)
}

// DiskSizes returns the virtual size of each disk, in spec order.
func (m *Machine) DiskSizes(ctx context.Context) ([]int64, error) {
	_, sizes, err := queryDiskNodes(ctx, m.monitor, diskNumbers(m.Spec())...)
	if err != nil {
		return nil, fmt.Errorf("query the sizes of the disks: %w", err)
	}
	for i, d := range m.Spec().Disks {
		if sizes[i] <= 0 {
			return nil, fmt.Errorf("QEMU reports no size for disk %s", d.Name)
		}
	}
	return sizes, nil
}

// GrowDisk durably enlarges a disk of the running guest. file is the disk's image. QEMU refuses to
// resize a disk that has a mirror job.
func (m *Machine) GrowDisk(ctx context.Context, diskIndex int, file DiskFile, size int64) error {
	graph, err := queryBlockNodes(ctx, m.monitor)
	if err != nil {
		return err
	}
	node := graph[m.blockDevice(diskIndex).deviceNode(graph)]
	if node.Image.Size > size { // QEMU would shrink the disk
		return disk.ErrShrink
	}
	d := m.Spec().Disks[diskIndex]
	if disk.IsThinVolume(file.Path) {
		if err := disk.GrowThinVolume(ctx, file.Path, size); err != nil {
			return err
		}
	} else if d.Preallocate && file.Format == specs.FormatRaw && !disk.IsRBD(file.Path) { // block_resize does not allocate space
		if err := disk.Preallocate(file.Path, node.Image.Size, size); err != nil {
			return err
		}
	}
	if err := m.monitor.Execute(ctx, "block_resize", map[string]any{"node-name": node.Name, "size": size}, nil); err != nil {
		return fmt.Errorf("resize disk %s in QEMU: %w", d.Name, err)
	}
	return disk.Sync(file.Path)
}
