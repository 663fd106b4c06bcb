// Package metrics monitors this node and its guests: it exports Prometheus metrics, records a week
// of load history, and raises alarms when thresholds are exceeded. Its input comes only as node/api
// types.
//
// # Prometheus exporter
//
//   - Unknown values are omitted, never made up.
//   - Metric names and units follow Prometheus conventions, and metrics are never renamed or
//     removed.
//   - Only a guest's owner reports that guest, so all nodes can be scraped.
//
// # Load history
//
// A LoadHistoryRecorder stores the resource usage of all hosts and their guests.
//
//   - The history has its own file of bounded size. The agent works even if that file is missing or
//     corrupt.
//   - Only history queries ever wait for the recorder.
//   - Periods that were not sampled have no data.
//
// # Threshold alarms
//
// A ThresholdMonitor raises alarms about the resource usage of the host and its guests.
//
//   - Alarms do not flap: a condition must persist to raise or clear one, and the clearing
//     threshold is lower than the raising one.
//   - A cause that has its own alarm elsewhere does not raise a second one here.
//   - An unknown value never raises an alarm.
package metrics
