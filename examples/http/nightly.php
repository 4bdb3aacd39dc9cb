<?php
require __DIR__ . '/lock.php';

Lock::run('/jobs/billing', function (Lock $lock) {
    foreach (['anna', 'ben'] as $account) {
        $lock->holdFor(10); // one account takes less than 10 s
        echo "bill $account\n";
    }
});
