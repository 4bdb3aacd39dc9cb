<?php
// php worker.php NAME TTL WAIT: see test_http_programs.py.
require __DIR__ . '/../../../examples/http/lock.php';

Lock::run($argv[1], function (Lock $lock) {
    do {
        echo "$lock->token\n";
        if (file_exists('fail')) {
            throw new Exception('the work has failed');
        }
        usleep(100_000);
        try {
            $lock->holdFor(3);
        } catch (RuntimeException) {
            return;
        }
    } while (!file_exists('done'));
}, (float) $argv[2], (float) $argv[3]);
