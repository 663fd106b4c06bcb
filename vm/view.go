package vm

// PointInTimeViews returns the PointInTimeViews for point-in-time captures of the running machine's
// disks.
func (m *Machine) PointInTimeViews() (views PointInTimeViews) {
	for i := range m.Spec().Disks {
		views = append(views, m.blockDevice(i))
	}
	return views
}
