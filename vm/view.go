package vm

// PointInTimeViews returns the running machine's disks as a PointInTimeViews, which takes temporary
// snapshots of them.
func (m *Machine) PointInTimeViews() (views PointInTimeViews) {
	for i := range m.Spec().Disks {
		views = append(views, m.blockDevice(i))
	}
	return views
}
